#!/usr/bin/env bash
# Checks the library's cargo features: each compiles alone and in useful combinations, and pulls in no more crates than
# it needs. The documentation of the most commonly embedded features has no broken links.
set -euo pipefail
cd "$(dirname "$0")/../.."
# Use a separate target directory, so that this script can run alongside other builds.
export CARGO_TARGET_DIR=$PWD/target/features

# For each feature set: the maximum number of crates, including this one, and the crates that must not be among them.
sockets='mio|rustix|signal-hook'
daemon='clap|jiff|serde_json|ratatui|if-addrs'
limits="
client                25  $sockets|$daemon
serf                  60  $sockets|$daemon
reactor               40  $daemon
serf,reactor          75  $daemon
http                  45  clap|jiff|ratatui|if-addrs
"
while read -r features most unwanted; do
  [ -n "$features" ] || continue
  crates=$(cargo tree --locked -e normal --no-default-features --features "$features" --prefix none --format '{p}' \
    | cut -d' ' -f1 | sort -u)
  count=$(wc -l <<<"$crates")
  if [ "$count" -gt "$most" ] || grep -Ex "$unwanted" <<<"$crates"; then
    echo "$features: $count crates, of $most at the most, and none of $unwanted" >&2
    exit 1
  fi
  printf '%-18s %3s crates\n' "$features" "$count"
done <<<"$limits"

# Build the documentation for the feature sets that embedders use.
for features in client serf,reactor; do
  echo "documentation with $features"
  RUSTDOCFLAGS="-D warnings" cargo doc --locked --quiet --no-deps --lib --no-default-features --features "$features"
done

# `client`, `reactor` and both with `serf` are in the examples below, `cli` and `top` in tests/run's lints.
for features in serf bench dns http mdns; do
  echo "$features"
  cargo check --locked --quiet --lib --no-default-features --features "$features"
done

# The examples for embedders with the features that they need.
cp Cargo.lock tests/scripts/embedder/Cargo.lock
check_examples() {
  echo "$@"
  cargo check --quiet --manifest-path tests/scripts/embedder/Cargo.toml --features "$@"
}
check_examples client --bin=watch_members
check_examples mio,tokio --bin=embed_mio --bin=embed_tokio
check_examples reactor --bin=embed_sensors
check_examples serf,reactor,log --bin=embed_node --bin=embed_leader --bin=embed_agent
