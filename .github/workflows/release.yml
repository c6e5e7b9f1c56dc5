# Builds the release files, and tests those same files. For a tag such as v0.1.0, it then attaches them to a draft
# release, which the owner publishes by hand. A manual run rehearses everything except the draft.
name: Release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # The same version as in tests.yml. docs/contributing/releasing.md explains why the binaries are built with Debian's compiler instead.
  RUST_VERSION: 1.95.0

defaults:
  run:
    # The default shell has no pipefail, which would hide a failed download.
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/tests.yml

  crate:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        if: github.event_name == 'push'
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: cargo publish --dry-run --locked

  build:
    strategy:
      fail-fast: false
      matrix:
        # The first two share a profile.
        architecture: [x86_64 aarch64, armv7, riscv64, armv5, mips, mipsel]
    runs-on: ubuntu-24.04
    # `dist/release` uses Debian's compiler.
    container: debian:bookworm
    timeout-minutes: 240
    steps:
      - name: Install build dependencies
        run: |
          apt-get update
          apt-get install -y --no-install-recommends binutils ca-certificates curl gcc git libc6-dev python3-pip
      - name: Install Rust
        run: |
          curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain "$RUST_VERSION"
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Build
        run: |
          git config --global --add safe.directory "$PWD"
          dist/release ${{ matrix.architecture }}
      - uses: actions/upload-artifact@v7
        with:
          name: build-${{ matrix.architecture }}
          path: target/publish
          if-no-files-found: error

  collect:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Each artifact gets a directory of its own, provided that more than one matches.
      - uses: actions/download-artifact@v8
        with:
          pattern: build-*
          path: target/builds
      - run: dist/release --collect target/builds/*
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/publish
          if-no-files-found: error

  verify:
    needs: collect
    strategy:
      fail-fast: false
      matrix:
        architecture: [x86_64, aarch64, armv7, riscv64, armv5, mips, mipsel]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/publish
      - name: Install Rust
        run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - name: Install test dependencies
        run: |
          sudo apt-get update
          sudo apt-get install -y --no-install-recommends busybox-static debian-archive-keyring debootstrap iproute2 iptables \
            libc6-arm64-cross lintian openssh-client procps python3-venv qemu-user serf systemd-container
      # Docker's firewall rules would drop the packets between the systemd containers.
      - run: sudo iptables --policy FORWARD ACCEPT
      - run: sudo env PATH="$(rustc --print sysroot)/bin:$PATH" tests/task release ${{ matrix.architecture }}

  draft:
    if: github.event_name == 'push'
    needs: [test, crate, verify]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "serfling ${GITHUB_REF_NAME#v}" --notes-file NOTES.md serfling* SHA256SUMS LICENCES
