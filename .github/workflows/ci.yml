name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Advisories appear without a commit, and the long tests run only here.
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    # The nightly run also builds an earlier release.
    timeout-minutes: ${{ github.event_name == 'schedule' && 240 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        target:
          - advisories
          # `verify` builds what the tests run.
          - verify ${{ github.event_name == 'schedule' && 'test-full' || 'test' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `make test-full` upgrades from an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install
      # Caches the dependencies, and none of the workspace's own crates.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.target }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
          workspaces: |
            . -> target
            wasm-examples -> target
      # The tests create namespaces, mounts and cgroups, and with CI=true a skipped test fails.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}
        env:
          GUEST_TARGET_DIR: ${{ github.workspace }}/wasm-examples/target
          # The full-system tests need a Debian host and two release builds.
          ARCHS: ""
      # The cache is saved by the runner's user.
      - run: sudo chown -R "$USER" . ~/.cargo
