#!/usr/bin/env bash
# Runs the tests with cargo-nextest, then lists those that skipped themselves, whose output nextest hides.
#
#   test.sh PROFILE [NEXTEST-ARGUMENT...]    the profiles are in .config/nextest.toml
#
# TEST_TARGETS has the options with which Cargo selects what to build. By default that is every test.
set -euo pipefail
cd "$(dirname "$0")/.."
# Tests run nft in user namespaces, and only root has /usr/sbin in PATH.
export PATH=${CARGO_TARGET_DIR:-target}/cargo-nextest/bin:$PWD/scripts/toolchain:$PATH:/usr/sbin
# Tests of clusters often wait, so one thread per core would leave cores idle.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) + 2))}

# The tests start kubectl thousands of times, and each start spends a quarter of its time collecting garbage.
export GOGC=${GOGC:-800}

read -ra targets <<<"${TEST_TARGETS:---workspace --tests}"
cargo nextest run --config .cargo/dev.toml --locked "${targets[@]}" --profile "$@"
sed -n 's/.*\(SKIPPED [^<]*\).*/\1/p' "target/nextest/$1/junit.xml"
