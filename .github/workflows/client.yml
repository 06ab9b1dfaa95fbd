# Builds the client for every platform: for a release, on request, and each night, so that a release is not its first link.
name: Client

on:
  workflow_call:
  workflow_dispatch:
  schedule:
    - cron: "43 3 * * *"

permissions:
  contents: read

jobs:
  client:
    name: client (${{ matrix.target }})
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: aarch64-apple-darwin, runner: macos-15 }
          - { target: x86_64-apple-darwin, runner: macos-15 }
          - { target: x86_64-pc-windows-msvc, runner: windows-2025, suffix: .exe }
          # The container's glibc is the oldest that the binary supports.
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04, container: "ubuntu:22.04" }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm, container: "ubuntu:22.04" }
    defaults:
      run:
        shell: bash
    env:
      CLIENT_TARGET: ${{ matrix.target }}
      SUFFIX: ${{ matrix.suffix }}
      REQUIRE_DASHBOARD: "1"
      # Without this, the binary needs the Visual C++ Redistributable.
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -C target-feature=+crt-static
    steps:
      - if: matrix.container
        name: Install what a runner has
        run: |
          apt-get update
          apt-get install --yes build-essential ca-certificates curl git python-is-python3
          curl --proto =https --fail --silent --show-error https://sh.rustup.rs | sh -s -- -y --default-toolchain none
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - if: matrix.container
        uses: actions/setup-node@v5
        with:
          node-version: 26
      # The binary embeds the templates of `coracle new`, whose line endings must not depend on the runner.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install && rustup target add "$CLIENT_TARGET"
      - run: cargo build --locked --release -p client --target "$CLIENT_TARGET"
      # A zip file, because the installation and upgrade commands select their tarballs with wildcards.
      - name: Package the binary
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          mkdir dist
          cp "target/$CLIENT_TARGET/release/coracle-client$SUFFIX" "coracle$SUFFIX"
          python -m zipfile --create "dist/coracle-client-$version-$CLIENT_TARGET.zip" "coracle$SUFFIX" LICENSE NOTICE
      - uses: actions/upload-artifact@v4
        with:
          name: client-${{ matrix.target }}
          path: dist/coracle*
          if-no-files-found: error
