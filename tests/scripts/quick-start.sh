# tests/task quick-start [root|user] [run|test]
#
# Acts as a new user on a minimal Debian system: clones this repository and runs the README's Cargo commands exactly
# as written, and tests/run. As root, it also installs and uninstalls the build. By default, everything runs as root
# and again as an unprivileged user. Prints how long they took and which files they changed outside the clone.
#
# Needs 5 GiB of disk space. The new system uses this machine's Rust toolchain and its settings for cargo and
# certificates. On Debian, it also has this machine's release and settings for apt.
# SUITE and MIRROR are passed to debootstrap. RUNS=10 repeats the tests in the same clone, to find flaky tests.
require_root
require debootstrap git unshare:util-linux
work=$PWD/target/fresh

# readme_command PREFIX: prints the command in the README's quick start that begins with that prefix.
readme_command() {
  sed -n '/^## Quick start$/,/^## /p' README.md | grep "^$1" || { echo "error: the quick start has no \`$1\`" >&2; return 1; }
}

# Runs the commands that the new user types. With `run`, this shell polls the member list until the agent is up.
follow_readme() {
  local command
  set -m
  cd ~/serfling
  command=$(readme_command "cargo $1") || exit
  SECONDS=0
  if [ "$1" = test ]; then
    for _ in $(seq "$2"); do
      tests/task terminal bash -c "$command" && tests/run || exit
    done
  else
    bash -c "$command" &
    until target/release/serfling members 2>/dev/null; do
      kill -0 $! || exit
      sleep 0.1
    done
    echo "== time to the first member list as $(id -un): $SECONDS s"
    kill -INT -- -$!
    wait $! || true
    if [ "$(id -u)" = 0 ]; then
      dist/install
      serfling agent -check -config-dir=/etc/serfling
      dist/install remove
    fi
  fi
  echo "== $1 as $(id -un): $SECONDS s"
}

# Runs in its own namespaces, so that its mounts and processes disappear when it exits.
enter_system() {
  local system=$work/system home=/root rust
  [ "$1" = root ] || home=/home/$1
  rust=$(rustc --print sysroot)
  mount --make-rprivate /
  mount -t overlay -o "lowerdir=$work/debian,upperdir=$work/changes,workdir=$work/overlay" overlay "$system"
  mount -t proc proc "$system/proc"
  mount --rbind /sys "$system/sys"
  mount --rbind /dev "$system/dev"
  mkdir -p "$system/opt/rust" "$system$home/.cargo"
  mount --bind -o ro "$rust" "$system/opt/rust"
  cp ~/.cargo/config.toml "$system$home/.cargo/" 2>/dev/null || true
  git -c safe.directory='*' clone --quiet . "$system$home/serfling"
  [ "$1" = root ] || chroot "$system" sh -c "useradd -s /bin/bash $1 && chown -R $1: $home"
  cd "$system"
  mkdir -p old
  pivot_root . old
  umount -l old
  rmdir old
  exec su - "$1" -c "PATH=/opt/rust/bin:\$PATH; $(declare -f readme_command follow_readme); follow_readme $2 ${RUNS:-1}"
}

if [ "${1-}" = --inside ]; then
  enter_system "$2" "$3"
fi

if [ ! -e "$work/debian/ready" ]; then
  host_suite=$(. /etc/os-release && [ "$ID" != debian ] || echo "$VERSION_CODENAME")
  suite=${SUITE:-${host_suite:-bookworm}}
  rm -rf "$work/debian"
  mkdir -p "$work/debian"
  debootstrap --variant=minbase --include=ca-certificates,git,gcc,libc6-dev "$suite" "$work/debian" ${MIRROR:-} >"$work/log" ||
    fail "debootstrap failed: $(tail "$work/log")"
  if [ "$suite" = "$host_suite" ]; then
    rm -f "$work"/debian/etc/apt/sources.list
    cp -r /etc/apt/sources.list* /etc/apt/apt.conf.d "$work/debian/etc/apt/"
  fi
  cp -L /etc/resolv.conf "$work/debian/etc/"
  echo "127.0.0.1 localhost" >"$work/debian/etc/hosts"
  cp -L /etc/ssl/certs/ca-certificates.crt "$work/debian/etc/ssl/certs/"
  touch "$work/debian/ready"
fi
for user in ${1:-root user}; do
  for part in ${2:-run test}; do
    rm -rf "$work"/{changes,overlay}
    mkdir -p "$work"/{changes,overlay,system}
    unshare --mount --pid --fork --kill-child tests/task quick-start --inside "$user" "$part"
    echo "Files changed outside the clone:"
    (cd "$work/changes" && find . \( -path ./root -o -path ./home -o -path ./tmp \) -prune -o -type f -print | head)
  done
done
