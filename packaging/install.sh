#!/bin/sh
# Installs or upgrades Coracle in /usr/local from a release tarball. Run it as root.
#
#   install.sh [--key PUBLIC-KEY] TARBALL [SHA256]
#
# The checksum defaults to the tarball's entry in the file SHA256SUMS next to it. With a key, which defaults to
# /etc/coracle/release.pub if that exists, SHA256SUMS.sig must be a signature of SHA256SUMS by that key. Nothing changes
# unless these checks pass and the binary runs on this host.
set -eu
umask 022
prefix=/usr/local
list=share/coracle/files
default_key=/etc/coracle/release.pub

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

usage() { fail "usage: install.sh [--key PUBLIC-KEY] TARBALL [SHA256]"; }

# The key file may hold several keys, so that the release key can be rotated.
verify_signature() {
    command -v openssl >/dev/null || fail "failed to verify the signature with $key: install openssl"
    [ -f "$key" ] || fail "the key $key is not a file"
    for file in SHA256SUMS SHA256SUMS.sig; do
        [ -f "$source_dir/$file" ] || fail "$source_dir/$file is missing, but the key $key requires a signed release"
    done

    tr -d '\r' <"$key" | awk -v dir="$downloads" '/^-----BEGIN PUBLIC KEY-----/ { n++ } n { print > (dir "/key." n) }'
    [ -f "$downloads/key.1" ] || fail "$key has no PEM block PUBLIC KEY"
    tr -d ' \r\n' <"$source_dir/SHA256SUMS.sig" | openssl base64 -d -A >"$downloads/signature" || true

    for file in "$downloads"/key.*; do
        openssl dgst -sha256 -verify "$file" -signature "$downloads/signature" "$downloads/SHA256SUMS" >/dev/null 2>&1 && return
    done
    fail "$source_dir/SHA256SUMS.sig is not a signature of SHA256SUMS by a key in $key"
}

expect_checksum() { [ "$actual" = "$1" ] || fail "$tarball is corrupt: its SHA-256 is $actual instead of $1"; }

# A checksum on the command line replaces SHA256SUMS only if there is no key.
verify_tarball() {
    actual=$(sha256sum <"$downloads/tarball" | cut -d ' ' -f 1)
    [ -z "$expected" ] || expect_checksum "$expected"
    [ -z "$expected" ] || [ -n "$key" ] || return 0

    sums=$source_dir/SHA256SUMS
    [ ! -f "$sums" ] || cp "$sums" "$downloads"
    [ -z "$key" ] || verify_signature
    [ -f "$sums" ] || fail "$sums is missing; download it too, or pass the checksum after the tarball"
    listed=$(tr -d '\r' <"$downloads/SHA256SUMS" | awk -v name="${tarball##*/}" '$2 == name { print $1 }')
    [ -n "$listed" ] || fail "$sums has no entry for ${tarball##*/}"
    expect_checksum "$listed"
}

check_kernel() {
    oldest=$(printf '5.10\n%s\n' "$(uname -r)" | sort -t . -k 1,1n -k 2,2n | head -n 1)
    [ "$oldest" = 5.10 ] || fail "Coracle requires Linux 5.10 or later, but this host runs $(uname -r)"
}

# Each file is synced and then renamed, so a power cut leaves its old or its new version.
install_files() {
    sync
    if [ -f "$prefix/$list" ]; then
        grep -vxFf "$work/$list" "$prefix/$list" | while read -r obsolete; do rm -f "$prefix/$obsolete"; done
    fi

    mkdir -p "$prefix/${list%/*}"
    cp "$work/$list" "$prefix/$list"
    while read -r file; do
        mkdir -p "$prefix/${file%/*}"
        mv -f "$work/$file" "$prefix/$file"
    done <"$prefix/$list"
    # Files keep the SELinux label of the directory that they were extracted to.
    if command -v restorecon >/dev/null; then sed "s|^|$prefix/|" "$prefix/$list" | restorecon -f -; fi
    sync
}

key=
if [ "${1:-}" = --key ]; then
    [ -n "${2:-}" ] || usage
    key=$2
    shift 2
elif [ -e $default_key ] || [ -L $default_key ]; then
    key=$default_key
fi
case $# in 1 | 2) ;; *) usage ;; esac
tarball=$1 expected=${2:-}
case $expected in -*) usage ;; esac

[ -f "$tarball" ] || fail "$tarball is not a file"
source_dir=$(dirname "$tarball")
[ "$(id -u)" -eq 0 ] || fail "run this script as root"
[ ! -e /usr/share/coracle/configure ] ||
    fail "the Debian package or the RPM is installed; upgrade it with the package manager, or remove it first"
check_kernel

# /tmp may be small, noexec or another file system.
work=$(mktemp -d "$prefix/.coracle-install.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

# Only private copies are verified and used, because another user may be able to replace the originals in between.
downloads=$work/.downloads
mkdir -m 700 "$downloads"
cp "$tarball" "$downloads/tarball"
verify_tarball

tar -xzf "$downloads/tarball" -C "$work" --strip-components 1 || fail "failed to extract $tarball"
[ -f "$work/$list" ] || fail "$tarball is not a release of Coracle"
version=$("$work/bin/coracle" version) ||
    fail "the binary does not run on this host; it needs glibc 2.28 or later and the tarball for $(uname -m)"

install_files
"$prefix/share/coracle/configure"
if [ -n "$key" ]; then signature="verified with $key"; else signature="not verified, because there is no key"; fi
echo "Installed $version in $prefix. Its signature was $signature."
