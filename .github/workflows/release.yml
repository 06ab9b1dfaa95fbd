# Builds the release files of a tag, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    name: make dist (${{ matrix.arch }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    strategy:
      matrix:
        # Cross-compiling needs a Debian host.
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: packaging/version.sh "$GITHUB_REF_NAME"
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install
      - run: make advisories
      - run: make dist
        env:
          ARCHS: ${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: dist/coracle*
          if-no-files-found: error

  client:
    name: client (${{ matrix.target }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      matrix:
        include:
          - { target: aarch64-apple-darwin, runner: macos-15 }
          - { target: x86_64-apple-darwin, runner: macos-15 }
          - { target: x86_64-pc-windows-msvc, runner: windows-2025, suffix: .exe }
          # The runner's glibc is the oldest that the binary supports.
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-22.04 }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-22.04-arm }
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
          mkdir dist
          cp "target/$CLIENT_TARGET/release/coracle-client$SUFFIX" "coracle$SUFFIX"
          python -m zipfile --create "dist/coracle-client-${GITHUB_REF_NAME#v}-$CLIENT_TARGET.zip" "coracle$SUFFIX" LICENSE NOTICE
      - uses: actions/upload-artifact@v4
        with:
          name: client-${{ matrix.target }}
          path: dist/coracle*
          if-no-files-found: error

  # A job of its own, so that no build script runs where the key is.
  publish:
    needs: [build, client]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - name: Sign the checksums
        run: |
          install -m 600 <(echo "$SIGNING_KEY_PEM") "$RUNNER_TEMP/release.key"
          cp packaging/install.sh dist
          packaging/checksums.sh dist "$RUNNER_TEMP/release.key"
          rm "$RUNNER_TEMP/release.key"
        env:
          SIGNING_KEY_PEM: ${{ secrets.SIGNING_KEY_PEM }}
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag dist/*
        env:
          GH_TOKEN: ${{ github.token }}
