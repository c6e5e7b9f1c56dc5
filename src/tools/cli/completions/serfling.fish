# Completion of serfling for fish, also for a link named serf.
function __serfling_offers
    serfling completions fish -- (commandline -opc)[2..-1] (commandline -ct) 2>/dev/null
end
complete -c serfling -f -a '(__serfling_offers)'
complete -c serfling -n 'not __serfling_offers >/dev/null' -F
complete -c serf -w serfling
