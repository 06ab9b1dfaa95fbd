#!/usr/bin/env bash
# Runs the C++ compiler in $RELEASE_CXX, and gives RocksDB a CRC32C that uses the CPU's instructions if it has them.
#
# RocksDB checksums its WAL and manifest with CRC32C; blocks use XXH3. librocksdb-sys enables the instructions only together with
# Rust's target features, for the whole binary, which would then die of SIGILL on a Raspberry Pi 4 or QEMU's default x86 CPU.
#
# Cargo does not track this directory. After a change, run `cargo clean --release --target TARGET -p librocksdb-sys`.
set -euo pipefail

# The cc crate ends a compile command with the source file.
case ${CARGO_CFG_TARGET_ARCH:-}:${*: -1} in
    # These files check HWCAP before they use either extension.
    aarch64:rocksdb/util/crc32c.cc | aarch64:rocksdb/util/crc32c_arm64.cc) set -- "$@" -march=armv8-a+crc+crypto ;;
    x86_64:rocksdb/util/crc32c.cc) set -- "${@:1:$#-1}" "$(dirname "$0")/crc32c_x86.cc" ;;
esac
exec "$RELEASE_CXX" "$@"
