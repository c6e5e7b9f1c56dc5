# tests/task readme-example
#
# Pastes the README's Rust example and its dependencies into a new crate, as a reader would, and checks that one copy
# prints its own version, and that three copies find each other, also after the first has restarted under a new name.
# The example needs the port 7950.

crate=$(mktemp -d)
pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; rm -rf "$crate"' EXIT

# code_block LANGUAGE: prints the README's code block in that language.
code_block() { sed -n "/^\`\`\`$1/,/^\`\`\`\$/{/^\`\`\`/!p}" README.md; }

ln -s "$PWD" "$crate/serfling"
mkdir -p "$crate/app/src"
printf '[package]\nname = "app"\nedition = "2024"\n\n' >"$crate/app/Cargo.toml"
code_block toml >>"$crate/app/Cargo.toml"
# During a release, the README depends on a version that is only published after this task has passed.
printf '\n[patch.crates-io]\nserfling = { path = "../serfling" }\n' >>"$crate/app/Cargo.toml"
code_block rust >"$crate/app/src/main.rs"
# The lock file selects the versions that are already downloaded, and adds no dependency.
cp Cargo.lock "$crate/app"
RUSTFLAGS="-D warnings" cargo build --quiet --manifest-path "$crate/app/Cargo.toml" --target-dir target/readme-example
# Cargo ignores a patch whose version does not match, and would build an earlier release instead.
[[ $(cargo pkgid --quiet --manifest-path "$crate/app/Cargo.toml" serfling) = path+* ]] ||
  fail "the README depends on another version of serfling than the one in Cargo.toml"

start_copy() {
  target/readme-example/debug/app >"$crate/$1.log" 2>&1 &
  pids+=($!)
}

# expect_version LOG PID: waits until the copy with that log has printed the version of the copy with that process ID.
expect_version() {
  wait_until grep -qx "app-$2 runs 1.2.3" "$crate/$1.log" || fail "the $1 copy has not printed app-$2: $(cat "$crate/$1.log")"
}

start_copy first
expect_version first "${pids[0]}"
start_copy second
expect_version first "${pids[1]}"
expect_version second "${pids[0]}"
# A copy that is left alone would retry its seed in any case.
start_copy third
expect_version second "${pids[2]}"
expect_version third "${pids[1]}"
kill "${pids[0]}"
wait "${pids[0]}" || true
start_copy restarted
expect_version second "${pids[3]}"
expect_version third "${pids[3]}"
passed "the example builds, runs alone, and finds two more copies and a restarted seed"
