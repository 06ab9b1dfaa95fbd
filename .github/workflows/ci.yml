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
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target:
          - verify
          - advisories
          - ${{ github.event_name == 'schedule' && 'test-full' || 'test' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install
      # The tests create namespaces, mounts and cgroups, and with CI=true a skipped test fails.
      - run: sudo --preserve-env env "PATH=$PATH" make "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
          CARGO_INCREMENTAL: "0"
          # The full-system tests need a Debian host and two release builds.
          ARCHS: ""
