#!/usr/bin/env bash
# Runs each fuzz target whose name starts with PREFIX under libFuzzer for FUZZ_SECONDS, or on the file FUZZ_INPUT.
#
# Usage: fuzz.sh [PREFIX]
#
# An input fails if it panics, exceeds its memory limit or takes over 30 s. The corpus and the failing inputs stay in
# fuzz/runs/CRATE/TARGET under the target directory.
set -euo pipefail

prefix=${1:-}
[ -z "${FUZZ_INPUT:-}" ] || FUZZ_INPUT=$(realpath -e "$FUZZ_INPUT")
export FUZZ_SECONDS=${FUZZ_SECONDS:-600}
cd "$(dirname "$0")/.."

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}/fuzz")
export CARGO_TARGET_DIR CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_DEV_LTO=off
# Folded branches would hide that an input passed one of their conditions.
export RUSTFLAGS="${RUSTFLAGS:-} -Cpasses=sancov-module -Cllvm-args=-simplifycfg-branch-fold-threshold=0"
for option in level=3 inline-8bit-counters pc-table trace-compares; do
    RUSTFLAGS+=" -Cllvm-args=-sanitizer-coverage-$option"
done
# With an explicit target, RUSTFLAGS does not apply to build scripts and macros.
host=$(rustc --print host-tuple)

# Only the crates that may have such a target are compiled.
crates=$(git grep --untracked -l --all-match -e 'Fuzzer::new' -e "fn $prefix" -- 'src/*.rs' | cut -d/ -f3 | sort -u) || true

status=0 found=''
for crate in $crates; do
    cargo_test=(cargo test --locked --target "$host" -p "$crate" --lib --features fuzzer/libfuzzer --)
    tests=$("${cargo_test[@]}" --list "fuzz::$prefix" | sed -n 's/: test$//p')

    # libFuzzer exits the process, so each target gets its own.
    for test in $tests; do
        found=true
        FUZZ_DIR=$CARGO_TARGET_DIR/runs/$crate/${test##*::} "${cargo_test[@]}" --exact "$test" --nocapture || status=1
    done
done

[ -n "$found" ] || { echo "no fuzz target starts with '$prefix'" >&2; exit 1; }
exit $status
