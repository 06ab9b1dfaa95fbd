#!/usr/bin/env bash
# Runs rustdoc, with warnings denied, on the crates whose sources or workspace dependencies changed since it last
# passed.
#
#   check-docs.sh TARGET-DIR
#
# Cargo judges documentation by modification times alone, so it would check every crate again in a fresh clone.
set -euo pipefail
cd "$(dirname "$0")/.."
stamps=$1/doc-stamps
mkdir -p "$stamps"

# Prints a checksum of everything that the documentation of a package depends on.
input_checksum() {
    {
        rustdoc --version
        cat Cargo.toml Cargo.lock
        cargo tree --locked -p "$1" --edges normal --prefix none --depth workspace |
            sed -n 's/.* (\(\/[^)]*\))$/\1/p' | sort -u |
            while read -r dir; do (cd "$dir" && find Cargo.toml src -type f -print0 | sort -z | xargs -0 sha256sum); done
    } | sha256sum | cut -d' ' -f1
}

packages=() new_stamps=()
for package in $(cargo tree --locked --workspace --depth 0 --prefix none | cut -d' ' -f1); do
    stamp=$stamps/$package-$(input_checksum "$package")
    [ -e "$stamp" ] || { packages+=(-p "$package"); new_stamps+=("$stamp"); }
done
[ ${#packages[@]} -gt 0 ] || exit 0

RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --keep-going "${packages[@]}"
touch "${new_stamps[@]}"
