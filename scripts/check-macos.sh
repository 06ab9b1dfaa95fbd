#!/usr/bin/env bash
# Type-checks the client's Rust code for macOS.
#
# The C code of ring, SQLite and zstd needs the headers of Apple's SDK. A check links nothing, so their build scripts get
# this script as the C compiler, which passes an empty file to clang in place of each source file.
set -euo pipefail

if [ $# -gt 0 ]; then
    # The build scripts identify the compiler by preprocessing a file.
    [ "$1" != -E ] || exec clang "$@"
    arguments=()
    for argument; do
        case $argument in
            *.c | *.[Ss]) arguments+=(-x c /dev/null) ;;
            *) arguments+=("$argument") ;;
        esac
    done
    exec clang "${arguments[@]}" -w
fi

cd "$(dirname "$0")/.."
# A directory of its own keeps the empty libraries out of real builds.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/check-macos
export CC_aarch64_apple_darwin=$PWD/scripts/check-macos.sh AR_aarch64_apple_darwin=ar SDKROOT=/
exec cargo check --locked -p client --target aarch64-apple-darwin
