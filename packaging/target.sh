# shellcheck shell=bash
# Sourced from the root of the checkout. Describes the Debian architecture in $arch.
# shellcheck disable=SC2034  # The variables are for the caller.

fail() { printf '%s: %s\n' "${0##*/}" "$*" >&2; exit 1; }

case ${arch:?} in
    amd64) cpu=x86_64 conda_platform=linux-64 ;;
    arm64) cpu=aarch64 conda_platform=linux-aarch64 ;;
    *) fail "unknown architecture $arch: use amd64 or arm64" ;;
esac
triplet=$cpu-linux-gnu
rust_target=$cpu-unknown-linux-gnu

# `setup.sh dist` installs conda-forge's GCC and binutils with a sysroot of the oldest supported glibc.
oldest_glibc=2.28
gcc_dir=$PWD/.tools/gcc-$arch
tool_prefix=$gcc_dir/bin/$cpu-conda-linux-gnu
sysroot=$gcc_dir/$cpu-conda-linux-gnu/sysroot

# For another architecture, it also unpacks libseccomp and QEMU into .tools.
if [ "$(uname -m)" = "$cpu" ]; then
    is_cross=false
    library_dir=/usr/lib/$triplet
    emulator=()
else
    is_cross=true
    library_dir=$PWD/.tools/$arch/usr/lib/$triplet
    emulator=("$PWD/.tools/qemu/usr/bin/qemu-$cpu")
    export QEMU_LD_PREFIX=${QEMU_LD_PREFIX:-$sysroot}
fi

# Lists the shared libraries that a binary needs besides glibc's.
other_libraries() {
    readelf --dynamic "$1" | sed -En '/\[(ld-linux.*|lib(c|m|dl|rt|pthread|util)\.so.*)\]/d; s/.*\(NEEDED\).*\[(.*)\]/\1/p'
}

# Prints the oldest version of glibc that can load a binary. Packed relocations need 2.36, whatever the symbols need.
required_glibc() {
    readelf --dynamic --version-info "$1" | sed -En 's/.*\(RELR\).*/2.36/p; s/.*Name: GLIBC_([0-9.]+).*/\1/p' | sort -V | tail -n 1
}
