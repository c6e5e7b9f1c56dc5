name: Tests
on:
  push:
    branches: ["**"]
  pull_request:
  # The release workflow runs these jobs before it creates a draft.
  workflow_call:

permissions:
  contents: read

env:
  # Pinned because the lints deny warnings, and most releases of Rust add some. release.yml and macos.yml have the same version.
  RUST_VERSION: 1.95.0

jobs:
  test:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          # Plain `cargo test` runs without Serf and the other tools, which catches tests that lack an `ignore` attribute.
          - tests/task terminal cargo test
          # Packagers run this, and its speed exposes tests that need a slow CPU.
          - cargo test --release
          # The runner's user is not root, so the tests that change a file's owner are skipped. Any other skip fails the job.
          - tests/run --complete --may-lack='^root, which'
          - tests/task check
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal --component clippy,rustfmt --target armv5te-unknown-linux-musleabi && rustup default "$RUST_VERSION"
      - name: Allow unprivileged user namespaces
        if: startsWith(matrix.command, 'tests/run')
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # `tests/run` would only warn of a failed download, and fail after all other tests have run.
      - name: Download Serf and the other tools
        if: startsWith(matrix.command, 'tests/run')
        run: |
          tests/task tools
          PATH=$PATH:target/tools/bin serf version
      - run: ${{ matrix.command }}

  # The runner has many programs installed, so only a minimal system shows whether the README's commands work for a new
  # user.
  quick-start:
    name: README on a plain Debian
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: sudo apt-get update && sudo apt-get install -y debootstrap debian-archive-keyring
      - run: sudo env PATH="$(rustc --print sysroot)/bin:$PATH" tests/task quick-start root

  # This target stands for the BSDs, on which no test runs.
  freebsd:
    name: cargo check for FreeBSD
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal --target x86_64-unknown-freebsd && rustup default "$RUST_VERSION"
      - run: cargo check --locked --target x86_64-unknown-freebsd

  minimum-rust:
    name: cargo check with the minimum Rust version
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - name: Install Rust
        run: |
          version=$(sed -nE 's/^rust-version = "(.*)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal && rustup default "$version"
      - run: cargo check --locked --all-features

  dependencies:
    name: cargo deny
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
