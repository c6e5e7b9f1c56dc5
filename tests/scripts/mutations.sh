# tests/task mutations [NAME...]
#
# Mutation testing: applies each patch in tests/scripts/mutations to a copy of the sources, and reports which seed or
# test catches the bug. SEEDS selects the range of seeds.
#
# A line `Tests: FILTER` in a patch selects tests that run first. If they catch the bug, that saves the minutes which
# the seeds and all other tests take.
#
# The unchanged sources run first, as a control: a seed or test that fails anyway would seem to catch every mutation.
require_tool patch
patches=$PWD/tests/scripts/mutations
copy=$PWD/target/mutations
seeds=${SEEDS:-0..24}
# In a shared build directory, cargo would later take the mutated build for an up-to-date build of the real sources.
export CARGO_TARGET_DIR=$copy/target

simulate() { simulator simulate -- --first "$@"; }
run_tests() { simulator simulation -- --include-ignored --skip measure_ "$@"; }

run_everything() {
  simulate --seeds "$seeds" --nodes 8 --minutes 2 &&
    simulate --churn --seeds 0..2 --nodes 8 --minutes 20 &&
    simulate --siege --seeds 0..8 &&
    run_tests
}

copy_sources() {
  local part
  for part in Cargo.toml Cargo.lock README.md docs src tests benches examples; do
    # Fresh copies have new timestamps, so cargo also rebuilds the files that the previous patch changed.
    rm -rf "${copy:?}/$part"
    cp -R "$part" "$copy/"
  done
}

print_result() { printf '%-10s %-24s %s\n' "$@"; }

mkdir -p "$copy"
names=("$@")
[ $# != 0 ] || mapfile -t names < <(basename -s .patch "$patches"/*.patch)
for name in "${names[@]}"; do
  [ -f "$patches/$name.patch" ] || fail "there is no mutation named $name in tests/scripts/mutations"
done

copy_sources
log=$copy/control.log
(cd "$copy" && run_everything) >"$log" 2>&1 || fail "the unchanged sources fail, so no mutation can be judged; see $log"
print_result control passed "The unchanged sources."

missed=0
for name in "${names[@]}"; do
  copy_sources
  log=$copy/$name.log
  if ! patch --silent --force -d "$copy" -p1 <"$patches/$name.patch" >"$log" 2>&1; then
    result="patch does not apply; see $log"
    missed=1
  elif (
    cd "$copy"
    filter=$(sed -n 's/^Tests: //p' "$patches/$name.patch")
    if [ -n "$filter" ]; then run_tests "$filter" || exit 1; fi
    run_everything
  ) >"$log" 2>&1; then
    result="NOT CAUGHT by seeds $seeds or the tests"
    missed=1
  elif ! result=$(grep -m1 -oE 'SEED [0-9]+|^test .*FAILED$' "$log"); then
    result="build failed; see $log"
    missed=1
  fi
  print_result "$name" "$result" "$(head -1 "$patches/$name.patch")"
done
exit $missed
