name: Simulation
# The test suite repeats a few seeds, but some faults occur only once in several thousand. This workflow tries new ones.
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  simulate:
    name: ${{ matrix.nodes }} nodes
    strategy:
      fail-fast: false
      matrix:
        nodes: [2, 3, 4, 5, 6, 7, 8]
        seed_count: [10000]
        failures_max: [10]
        include:
          - nodes: 16
            seed_count: 500
            failures_max: 2
    runs-on: ubuntu-24.04
    # The slowest job, with 8 nodes, takes about 26 minutes on one core, including the build.
    timeout-minutes: 90
    # This build takes twice as long as the profile's own, and runs the same simulation almost three times as fast.
    env:
      CARGO_PROFILE_SIMULATION_OPT_LEVEL: 3
      CARGO_PROFILE_SIMULATION_LTO: fat
      CARGO_PROFILE_SIMULATION_CODEGEN_UNITS: 1
    steps:
      - uses: actions/checkout@v7
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal && rustup default stable
      # About one seed in 7,500 fails anyway, so a single failure is a warning. CONTRIBUTING.md explains the limits.
      - name: Simulate today's seeds
        run: |
          failures_max=${{ matrix.failures_max }}
          first_seed=$(date -u +%Y%m%d)0000
          seeds=$first_seed..$((first_seed + ${{ matrix.seed_count }}))
          tests/task simulate --nodes ${{ matrix.nodes }} --seeds "$seeds" 2>&1 | tee simulation.log || true

          # The command goes before the panic's message, because GitHub truncates long warnings.
          awk '
            /^SEED [0-9]+ FAILED/ { print "::warning::" $0 message; message = ""; next }
            / panicked at / || message != "" { gsub(/%/, "%25"); message = message "%0A" $0 }
          ' simulation.log

          fail() { echo "::error::$1"; exit 1; }
          if grep -a ' panicked at ' simulation.log | grep -av ' panicked at tests/'; then fail "code outside the tests has panicked"; fi
          failed=$(sed -nE 's/^${{ matrix.seed_count }} seeds of .* s, ([0-9]+) failed: .*/\1/p' simulation.log)
          [ -n "$failed" ] || fail "the simulator gave no result"
          [ "$failed" -le "$failures_max" ] || fail "$failed seeds have failed, and the limit is $failures_max"
