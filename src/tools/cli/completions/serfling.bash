# Completion of serfling for bash, also for a link named serf.
_serfling() {
    local IFS=$'\n' offers
    # Without an offer, it may be the name of a file.
    offers=$(serfling completions bash -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null) || compopt -o default
    COMPREPLY=($offers)
    [[ $offers == -*= ]] && compopt -o nospace
    return 0
}
complete -F _serfling serfling serf
