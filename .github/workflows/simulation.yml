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
        include:
          - nodes: 16
            seed_count: 500
    runs-on: ubuntu-24.04
    # The slowest job, with 8 nodes, takes about 26 minutes on one core, including the build.
    timeout-minutes: 90
    # This build takes twice as long as the profile's own, and runs the same simulation almost three times as fast.
    env:
      CARGO_PROFILE_SIMULATION_OPT_LEVEL: 3
      CARGO_PROFILE_SIMULATION_LTO: fat
      CARGO_PROFILE_SIMULATION_CODEGEN_UNITS: 1
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust
        run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: Simulate today's seeds
        run: |
          first_seed=$(date -u +%Y%m%d)0000
          tests/task simulate --nodes ${{ matrix.nodes }} --seeds "$first_seed..$((first_seed + ${{ matrix.seed_count }}))"
