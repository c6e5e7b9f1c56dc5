# A release has no file for macOS, so this job is separate from tests.yml, which the release workflow requires.
name: macOS
on:
  push:
  pull_request:

permissions:
  contents: read

env:
  # The same version as in tests.yml.
  RUST_VERSION: 1.95.0

jobs:
  # Many of the other tests rely on Linux, so they are only compiled here.
  macos:
    name: portability tests on macOS
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: cargo check --locked --tests
      - run: cargo test --locked --test portability -- --include-ignored
