# tests/task tools [linters]
#
# Downloads the programs that the tests need and that this machine lacks. They come from Debian packages and are only
# unpacked under target/tools: nothing is installed, no service starts, and root is not needed. `cargo clean` removes
# everything. With `linters`, it also downloads the checkers for Python.
tools=$PWD/target/tools
root=$tools/root

programs=()
packages=()
while read -r program package; do
  command -v "$program" >/dev/null && continue
  programs+=("$program")
  packages+=($package)
done <<'END'
serf serf
ip iproute2
tc iproute2
nft nftables
valgrind valgrind
strace strace
dig bind9-dnsutils
host bind9-host
dnsmasq dnsmasq-base
ping iputils-ping
ps procps
uptime procps
patch patch
perl perl
groff groff-base
zsh zsh-static zsh-common
fish fish
haproxy haproxy
prometheus prometheus
promtool prometheus
python3 python3
node nodejs
curl curl
jq jq
nginx nginx
etcd etcd-server
busybox busybox-static
END

# Python client libraries. The Serf clients are unmaintained: serfclient needs an old setuptools, and asyncserf the
# other pins.
clients=(dnspython py-consul serfclient 'setuptools<81' asyncserf async-generator 'anyio<4' 'msgpack<1')
# This repository's own client is tested with the oldest msgpack that it allows. pip and hatchling install it.
# Its asyncio tests also run on uvloop, and a recipe of its guide needs Starlette and uvicorn.
own_client=(msgpack==1.0.0 pip hatchling uvloop starlette uvicorn)
# Pinned, because most releases find something new.
linters=(ruff==0.17.8 mypy==2.5.0)
# has_installed DIRECTORY PACKAGE...
has_installed() { [ "$(cat "$tools/$1/installed" 2>/dev/null)" = "${*:2}" ]; }
has_pip() { python3 -m pip --version >/dev/null 2>&1; }
# Prints the wheel from which pip can run. python3-venv installs one, which `unpack` then leaves out.
pip_wheel() { find /usr/share/python-wheels "$root/usr/share/python-wheels" -name 'pip-*.whl' -print -quit 2>/dev/null || true; }
has_pip || [ -n "$(pip_wheel)" ] || packages+=(python3-pip-whl)

# Runs apt-get with private state directories, so that it needs no root and leaves the system unchanged.
apt() {
  apt-get -qq -o Dir::State::Lists="$tools/apt/lists" -o Dir::Cache="$tools/apt" -o Dir::Log="$tools/apt" -o Debug::NoLocking=true \
    -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Sandbox::User="$(id -un)" "$@"
}

# Unpacks packages and their dependencies, except upgrades of installed packages and those that only web pages and
# debuggers use.
unpack() {
  local new package
  rm -rf "$tools/apt"
  mkdir -p "$tools"/apt/{lists,archives}/partial "$root"/{,usr/}{bin,sbin}
  apt update
  new=$(apt install -s --no-install-recommends "$@" | sed -n 's/^Inst \([^ ]*\) (.*/\1/p' | grep -vE '^(libjs-|libc6)')
  (cd "$tools/apt/archives" && apt download $new)
  for package in "$tools"/apt/archives/*.deb; do dpkg-deb --extract "$package" "$root"; done
  rm -r "$tools/apt"
  echo "$(wc -w <<<"$new") packages, $(du -sm "$root" | cut -f1) MB"
}

# Debian's Node.js loads its built-in modules from /usr/share/nodejs, and has no setting for another directory. This
# substitutes a path of the same length, which leads to the directory that the wrapper opens as file descriptor 9.
relocate_node() {
  LC_ALL=C find "$root/usr" -type f -name 'libnode.so.*' -exec sed -i 's|/usr/share/nodejs|/proc/self/fd/9/.|g' {} +
}

# Prints the environment in which the unpacked programs find their libraries and data files.
environment() {
  mkdir -p "$root/usr/etc/fish"
  cd "$root"
  cat <<END
root=\${0%/*}/../root
export LD_LIBRARY_PATH=$(printf '$root/%s:' {usr/,}lib/*-linux-gnu*)
export VALGRIND_LIB=\$root/usr/libexec/valgrind
export GROFF_BIN_PATH=\$root/usr/bin GROFF_FONT_PATH=\$root/usr/share/groff/current/font
export GROFF_TMAC_PATH=\$root/usr/share/groff/current/tmac:\$root/etc/groff
export FPATH=$(find usr/share/zsh/functions -type d -printf '$root/%p:' 2>/dev/null)
END
}

# wrapper NAME COMMAND: writes a wrapper script to target/tools/bin.
wrapper() {
  mkdir -p "$tools/bin"
  printf '#!/bin/sh\n%s\n' "$2" >"$tools/bin/$1"
  chmod +x "$tools/bin/$1"
}

if [ "${#packages[@]}" != 0 ]; then
  if ! command -v apt-get >/dev/null; then
    echo "warning: cannot download ${programs[*]:-pip} without apt-get; install them with your package manager" >&2
  else
    echo "Downloading ${programs[*]:-pip} into target/tools. Nothing is installed."
    unpack "${packages[@]}"
    relocate_node
    environment >"$tools/environment"
    for program in "${programs[@]}"; do
      # Some packages name the real executable NAME.bin or NAME-static.
      path=$(cd "$root" && find bin sbin usr/bin usr/sbin -xtype f \( -name "$program" -o -name "$program.bin" -o -name "$program-static" \) |
        sort | tail -1)
      [ "$program" = node ] && redirection=' 9<"$root/usr/share/nodejs"' || redirection=
      wrapper "$program" ". \"\${0%/*}/../environment\"; exec \"\$root/$path\" \"\$@\"$redirection"
    done
  fi
fi

# pip_install DIRECTORY PACKAGE...: unpacks Python packages, and writes a wrapper of the directory's name for a Python that has them.
pip_install() {
  local pip=(-m pip)
  if ! has_installed "$@" && command -v python3 >/dev/null && { has_pip || [ -n "$(pip_wheel)" ]; }; then
    has_pip || pip=("$(pip_wheel)/pip")
    PIP_ROOT_USER_ACTION=ignore python3 "${pip[@]}" install --quiet --upgrade --disable-pip-version-check --target "$tools/$1" "${@:2}"
    echo "${*:2}" >"$tools/$1/installed"
    wrapper "$1" "PYTHONPATH=\${0%/*}/../$1 exec python3 \"\$@\""
  fi
}

pip_install python-clients "${clients[@]}"
pip_install python-msgpack "${own_client[@]}"
[ "${1-}" != linters ] || pip_install python-linters "${linters[@]}"
