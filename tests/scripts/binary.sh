# tests/task binary FILE [PATTERN]
#
# Runs the integration tests against a binary from dist/release, such as target/publish/serfling-0.1.0-mips. The end of
# the file's name is its architecture. A foreign binary runs under qemu-user, on the oldest CPU that it supports. The
# tests themselves are built for this machine. PATTERN replaces the selection below, as for tests/run.
[ -f "${1-}" ] || fail "name a binary from dist/release"
binary=$(realpath "$1")
cpu=${binary##*-}

# The modules that run the agent or the CLI as a process, except those that mostly apply load or check usage errors.
selected=(
  'agent::(handlers|observability|pauses|planted_files|released_formats)::'
  'agent::(secret_delivery|seeds|service_discovery|signals|state_files)::'
  'cli::(commands|members_watch|request|terminal|top)::'
  'cluster::(broken_paths|delivery|encryption|events|large_messages|membership|non_utf8|storage)::'
  'rpc::(differential|http|reference_page|server|specification)::'
)
excluded=()

case $cpu in
  "$(uname -m)") emulator=() ;;
  aarch64) emulator=(qemu-aarch64 -cpu cortex-a53) ;;
  armv7) emulator=(qemu-arm -cpu cortex-a9) ;;
  armv5) emulator=(qemu-arm -cpu arm926) ;;
  riscv64) emulator=(qemu-riscv64 -cpu sifive-u54) ;;
  mips | mipsel) emulator=("qemu-$cpu" -cpu 24Kc) ;;
  *) fail "cannot run a binary for the architecture $cpu on this machine" ;;
esac

# Some tests run the binary by its name, or as another user.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
install -d -m 755 "$work" "$work/bin"
install -m 755 "$binary" "$work/serfling"
export SERFLING_TEST_PROGRAM=$work/serfling
if [ ${#emulator[@]} != 0 ]; then
  require "${emulator[0]}:qemu-user" readelf:binutils
  # The Debian package's binary needs glibc. QEMU_LD_PREFIX would provide it, but would also redirect the directory /,
  # from which the agent resolves the paths of its state files.
  loader=$(LC_ALL=C readelf --program-headers "$binary" | sed -n 's/.*program interpreter: \(.*\)]/\1/p')
  if [ -n "$loader" ]; then
    sysroot=/usr/$cpu-linux-gnu
    require "$sysroot$loader:libc6-arm64-cross"
    emulator+=("$sysroot$loader" --library-path "$sysroot/lib")
    # The test allows glibc to ignore its own signals, 32 and 33, but the emulator renumbers them to 34 and 35.
    excluded+=(handlers_inherit_same_process_state_as_in_serf)
  fi
  SERFLING_TEST_PROGRAM=$work/bin/serfling
  printf '#!/bin/sh\nexec %s "%s" "$@"\n' "${emulator[*]}" "$work/serfling" >"$SERFLING_TEST_PROGRAM"
  chmod 755 "$SERFLING_TEST_PROGRAM"
  excluded+=(
    # The test hides /bin/sh, which the wrapper needs.
    missing_shell_is_named_in_log_and_check
    # The emulator renumbers the real-time signals, and newer versions keep the first one for themselves.
    first_real_time_signal_is_fatal_as_in_serf
    nonfatal_signals_match_serf
    # The emulator's translated code grows in huge pages of 2 MiB, and one of those exceeds the test's limit.
    client_that_never_reads_uses_bounded_memory
    # After a pause, timers wait for a second, in which an emulator on a busy machine cannot serve the test's 250 clients.
    clients_that_have_sent_in_time_stay_connected
    # The CLI reads its ignored signals from /proc/self/status, which shows those of the emulator.
    rollout_waits_for_updated_node_and_own_agent_despite_ignored_signal
    # The test waits until /proc shows that the CLI catches SIGINT, but the emulator catches it from the start.
    interrupt_ends_a_command_whose_output_is_blocked
    # These run `top`, which minimal builds lack. In the others, it needs TCGETS2, for which qemu-user 7.2 returns ENOSYS.
    cli::top::
    blocked_rollback_is_shown_with_the_command_that_unblocks_it
    why_and_top_show_handler_that_has_outlived_its_request
  )
fi
if [[ $cpu = mips* ]]; then
  # These expect "connection refused". MIPS has its own error numbers, and qemu-user 7.2 does not translate SO_ERROR.
  excluded+=(
    agent_that_has_not_joined_refuses_rollout
    command_responses_match_serf
    examples_match_serfling
    failed_command_ends_with_hint
    rpc_join_counts_and_errors_match_serf
  )
fi
if [ "$cpu" = mips ]; then
  # The agent lists the interfaces, and spins because qemu-user 7.2 garbles netlink messages in this byte order.
  excluded+=(unencrypted_gossip_causes_one_warning_unless_on_loopback)
fi
if grep -qE "^$cpu .* cli " dist/release; then
  # These run `bench`, which minimal builds lack.
  excluded+=(
    event_flood_is_delivered_without_loss
    packets_are_not_fragmented_in_tunnel
  )
fi

# As on most hosts, the agents must raise this limit, and restore it for their handlers.
ulimit -S -n 1024
IFS='|'
tests/run --complete --exclude="${excluded[*]}" "${2:-^(${selected[*]})}"
