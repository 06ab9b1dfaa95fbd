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
    uses: ./.github/workflows/client.yml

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
