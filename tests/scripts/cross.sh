# tests/task cross [TARGET...]
#
# Cross-compiles for other operating systems and architectures, and runs whatever can be emulated in one cluster with a
# Serf agent. The default is every target below, each of which takes minutes. docs/install.md has the results.
# `tests/task binary` covers the architectures that have a release.
#
# Builds use dist/cross. PROFILE selects the cargo profile and defaults to dev.

# Linux: static binaries, each of which runs under an emulator in one cluster with a Serf agent.
linux="s390x-unknown-linux-musl"
# Targets whose C library is unavailable here, so they are only checked for compilation.
unix="powerpc-unknown-linux-musl x86_64-unknown-freebsd x86_64-unknown-openbsd x86_64-unknown-netbsd aarch64-apple-darwin"
# Windows: the library without the agent. Its examples and socket tests run under Wine.
windows="x86_64-pc-windows-gnu"
wine=/usr/lib/wine/wine64

# Relative, because the commands below are split into words, and the clone's path may contain a space.
work=target/cross
export WINEPREFIX=$PWD/$work/wine WINEDEBUG=-all

# Checks that the crate compiles, which is much faster than building it.
check() {
  RUSTFLAGS="-Z no-codegen" CARGO_TARGET_DIR=$work/check dist/cross check "$1" --quiet --lib
  passed "$1: compiles"
}

# Builds the agent for a Linux target.
build() {
  local target=$1 profile=${PROFILE:-dev}
  dist/cross zigbuild "$target" --quiet --profile "$profile" --bin serfling --no-default-features --features cli
  [ "$profile" != dev ] || profile=debug
  binary=$work/build/$target/$profile/serfling
}

# Builds the examples for Windows, and runs the socket tests under Wine.
build_for_windows() {
  local manifest=tests/scripts/embedder/Cargo.toml features=client,node system=$WINEPREFIX/drive_c/windows/system32
  $wine wineboot --init
  # Rust's standard library gets random data from this DLL, which Wine 8 lacks.
  x86_64-w64-mingw32-gcc -shared -o "$system/bcryptprimitives.dll" -x c - -ladvapi32 <<'EOF'
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T length) { return RtlGenRandom(data, length); }
EOF
  cp Cargo.lock tests/scripts/embedder/
  cargo update --quiet --workspace --manifest-path "$manifest"
  dist/cross build "$windows" --quiet --manifest-path "$manifest" --features "$features"
  CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=$wine \
    dist/cross test "$windows" --quiet --manifest-path "$manifest" --features "$features" --test portability
  passed "the socket tests pass under $($wine --version)"
  names+=(windows)
  commands+=("$wine $work/build/$windows/debug/threaded.exe")
}

# emulator ARCHITECTURE: prints the qemu-user program for an architecture, or nothing if this machine runs it natively.
emulator() {
  case $1 in
    "$(uname -m)") ;;
    arm*) echo qemu-arm ;;
    powerpc) echo qemu-ppc ;;
    riscv64*) echo qemu-riscv64 ;;
    *) echo "qemu-$1" ;;
  esac
}

# add_to_cluster ARCHITECTURE: adds $binary to the agents of the cluster.
add_to_cluster() {
  passed "$binary: $(stat -c %s "$binary") bytes"
  names+=("$1")
  commands+=("$(emulator "$1") $binary")
}

# Checks a target's prerequisites, so that a missing one is reported before the first build.
require_for() {
  local qemu=
  [[ $1 = *-*-* && $1 != */* ]] || fail "$1 is not a Rust target"
  require apt-get:apt python3
  python3 -m pip --version >/dev/null || fail "this task needs pip. On Debian: apt-get install python3-pip"
  if [ "$1" = "$windows" ]; then
    require x86_64-w64-mingw32-gcc:gcc-mingw-w64-x86-64-posix $wine:wine64
  elif [[ " $unix " != *" $1 "* ]]; then
    qemu=$(emulator "${1%%-*}")
  fi
  [ -z "$qemu" ] || require "$qemu:qemu-user"
}

# The names and commands of the cluster's agents, numbered from 1.
names=() commands=()
pids=()
cleanup() {
  [ ${#pids[@]} = 0 ] || kill "${pids[@]}" 2>/dev/null || true
  [ ! -d "$WINEPREFIX" ] || /usr/lib/wine/wineserver64 -k || true
}
trap cleanup EXIT

address() { echo "127.77.0.$1:$2"; }
rpc() {
  local index=$1 command=$2
  shift 2
  serf "$command" -rpc-addr="$(address "$index" 27373)" "$@"
}

# expect DESCRIPTION COMMAND...: waits until the command succeeds.
expect() {
  wait_until "${@:2}" || fail "timed out waiting until $1. The agents' logs: $(tail -n 20 "$directory"/*.log)"
  passed "$1"
}

all_agree() {
  local index
  for index in "${!names[@]}"; do
    [ "$(rpc "$index" members -status=alive | wc -l)" = "${#names[@]}" ] || return
  done
}
all_received_events() {
  local index from
  for index in "${!names[@]}"; do
    for from in "${names[@]}"; do grep -qxE "(event )?from-$from" "$directory/${names[$index]}.events" || return; done
  done
}
all_respond() {
  local responses name
  responses=$(rpc "$1" query -timeout=8s whoami)
  for name in "${names[@]}"; do grep -q "Response from '$name': $name" <<<"$responses" || return; done
}
all_left() { [ "$(rpc 1 members -status=left | wc -l)" = $((${#names[@]} - 1)) ]; }

# start INDEX [KEY]: starts an agent, whose events go to a file. The library example has no handlers.
start() {
  local name=${names[$1]} key=${2:-}
  local events=$directory/$name.events log=$directory/$name.log
  touch "$events"
  # shellcheck disable=SC2086,SC2016 # The command is split into words, and the handler's shell expands the variable.
  if [ "$name" = windows ]; then
    # Wine binds UDP sockets to all addresses, so this agent needs a different port.
    env ${key:+ENCRYPT_KEY="$key"} RPC_ADDR="$(address "$1" 27373)" ${commands[$1]} "$name" "$(address "$1" 27947)" \
      "$(address 1 27946)" >"$events" 2>"$log" &
  else
    ${commands[$1]} agent -node="$name" -bind="$(address "$1" 27946)" -rpc-addr="$(address "$1" 27373)" \
      -retry-join="$(address 1 27946)" -retry-interval=1s ${key:+-encrypt="$key"} \
      -event-handler="user=echo \$SERF_USER_EVENT >> $events" \
      -event-handler='query:whoami=printf %s $SERF_SELF_NAME' >"$log" 2>&1 &
  fi
  pids+=($!)
}

# Checks that the library's client on Windows sees all members of the Serf agent.
client_sees_all() {
  local name
  for name in "${names[@]}"; do grep -qx "$name is alive" "$directory/client.log" || return; done
}

# cluster LABEL [KEY]: forms one cluster. The agents join the first, and each sends an event and a query, then leaves.
cluster() {
  local label=$1 key=${2:-} index
  step "cluster, $label: ${names[*]}"
  directory=$(mktemp -d "$work/cluster.XXXX")
  pids=()
  for index in "${!names[@]}"; do start "$index" "$key"; done
  expect "every agent lists all members" all_agree
  if [[ " ${names[*]} " == *" windows "* ]]; then
    $wine "$work/build/$windows/debug/subscriber.exe" "$(address 1 27373)" >"$directory/client.log" 2>&1 &
    pids+=($!)
    expect "a client on Windows lists all members" client_sees_all
  fi
  for index in "${!names[@]}"; do rpc "$index" event -coalesce=false "from-${names[$index]}" >/dev/null; done
  expect "every agent's event reaches all handlers" all_received_events
  for index in "${!names[@]}"; do expect "all agents respond to a query from ${names[$index]}" all_respond "$index"; done
  for index in "${!names[@]}"; do [ "$index" = 1 ] || rpc "$index" leave >/dev/null; done
  expect "the Serf agent sees the others leave" all_left
  kill "${pids[@]}" 2>/dev/null || true
  wait "${pids[@]}" 2>/dev/null || true
  pids=()
  rm -r "$directory"
}

main() {
  local target
  if [ $# = 0 ]; then
    # shellcheck disable=SC2086 # The lists are split into words.
    set -- $linux $unix $windows
  fi
  for target; do require_for "$target"; done
  require_tool serf
  mkdir -p "$work"
  # As on most hosts, the agents must raise this limit, and restore it for their handlers.
  ulimit -S -n 1024
  names[1]=reference commands[1]=serf
  for target; do
    step "$target"
    if [[ " $unix " == *" $target "* ]]; then
      check "$target"
    elif [ "$target" = "$windows" ]; then
      build_for_windows
    else
      build "$target"
      add_to_cluster "${target%%-*}"
    fi
  done
  if [ ${#names[@]} -gt 1 ]; then
    cluster plain
    cluster encrypted "$(head -c 32 /dev/urandom | base64)"
  fi
}

main "$@"
