#!/usr/bin/env bash
# Prints Cargo's version of this checkout, and fails if a release tag has another. The tags default to those of the commit.
#
#   version.sh [TAG...]
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { echo "version.sh: $*" >&2; exit 1; }

version=$(sed -n '/^\[workspace\.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
[[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] || fail "the version in Cargo.toml is \"$version\", but must be MAJOR.MINOR.PATCH"

tags=("$@")
[ $# -gt 0 ] || [ ! -e .git ] || mapfile -t tags < <(git tag --points-at HEAD --list 'v[0-9]*')
for tag in "${tags[@]}"; do
    [ "$tag" = "v$version" ] || fail "the tag $tag does not match the version $version in Cargo.toml"
done
echo "$version"
