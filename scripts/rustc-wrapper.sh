#!/usr/bin/env bash
# Runs rustc and, for a crate of this repository, records checksums of the sources that it read for check-artifacts.sh.
set -euo pipefail

root=${0%/scripts/*}
[[ ${CARGO_MANIFEST_DIR:-}/ == "$root"/* ]] || exec "$@"

out_dir='' suffix='' previous=''
for argument; do
    [ "$previous" != --out-dir ] || out_dir=$argument
    [[ $argument != extra-filename=* ]] || suffix=${argument#*=}
    previous=$argument
done
[ -n "$out_dir" ] || exec "$@"

"$@"

# Each unit has the directory PROFILE/build/PACKAGE/HASH.
fingerprint=${out_dir%/out}/fingerprint
dep_info=$out_dir/$CARGO_CRATE_NAME$suffix.d
[[ -f $dep_info && -d $fingerprint ]] || exit 0

# Such an artifact contains the path of this clone.
grep -q '^# env-dep:CARGO_MANIFEST_DIR=' "$dep_info" && clone=$root || clone=''

# The dep-info file has a line `PATH:` for every source, with spaces escaped. Clippy also lists the workspace's manifest, whose
# lints Cargo already tracks as flags.
mapfile -t sources < <(sed -n '/^#/d; /^Cargo\.toml:$/d; s/\\ / /g; s/:$//p' "$dep_info")
sources=("${sources[@]#"$PWD"/}")
checksums=$(sha256sum -- "${sources[@]}") || exit 0

# Cargo would record the absolute paths of these inputs of clippy, and rebuild in a clone at another path.
sed -i -E '/^#/!s, ([^ ]|\\ )*/clippy\.toml| Cargo\.toml,,g' "$dep_info"

# A source that was edited during the compilation may not be the one that rustc read.
[ -z "$(find "${sources[@]}" -maxdepth 0 -newer "$fingerprint/invoked.timestamp")" ] || exit 0

printf '%s\n' "$clone" >"$fingerprint/clone"
printf '%s\n' "$checksums" >"$fingerprint/sources.sha256"
