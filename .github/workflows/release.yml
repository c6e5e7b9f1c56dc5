# For each tag such as v0.1.0: runs the tests, builds the release artifacts, and publishes them with checksums and
# release notes.
name: Release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # The same version as in tests.yml. It supplies only Cargo here; CONTRIBUTING.md explains why the binaries are built
  # with Debian's compiler.
  RUST_VERSION: 1.95.0

jobs:
  test:
    uses: ./.github/workflows/tests.yml

  build:
    runs-on: ubuntu-24.04
    # `dist/release` uses Debian's compiler.
    container: debian:bookworm
    timeout-minutes: 350
    defaults:
      run:
        # The default shell in a container is sh without pipefail, which would hide a failed download.
        shell: bash
    steps:
      - name: Install build dependencies
        run: |
          apt-get update
          apt-get install -y --no-install-recommends binutils ca-certificates curl gcc git libc6-dev python3-pip
          curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain "$RUST_VERSION"
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - uses: actions/checkout@v4
      - name: Compare the tag with the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Build
        run: |
          git config --global --add safe.directory "$PWD"
          dist/release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/publish
          if-no-files-found: error

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "serfling ${GITHUB_REF_NAME#v}" --notes-file NOTES.md serfling* SHA256SUMS LICENCES
