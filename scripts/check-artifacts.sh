#!/usr/bin/env bash
# Makes Cargo judge the workspace's artifacts by the content of their sources instead of by modification times.
#
#   check-artifacts.sh TARGET-DIR    run it in the root of a workspace
#
# Clones share a target directory. By modification time, a fresh clone would rebuild everything, and an old clone would reuse
# whatever another one built later. An artifact counts as fresh only if rustc-wrapper.sh recorded the checksums of its sources
# when it was last built, and they match this clone.
set -euo pipefail
shopt -s nullglob
target_dir=$1
root=$(cd "$(dirname "$0")/.." && pwd -P)

is_fresh() {
    local fingerprint=$1 clone
    [ "$fingerprint/sources.sha256" -nt "$fingerprint/invoked.timestamp" ] || return 1
    clone=$(<"$fingerprint/clone")
    [ -z "$clone" ] || [ "$clone" = "$root" ] || return 1
    sha256sum --check --status "$fingerprint/sources.sha256" 2>/dev/null
}

# A crate from the registry can have the name of a workspace package. Its dep-info file has only absolute paths.
is_external() {
    local dep_infos=("${1%/fingerprint}"/out/*.d) rule
    [ ${#dep_infos[@]} -gt 0 ] && read -r rule <"${dep_infos[0]}" && [[ $rule != *\ [!/]* ]]
}

for package in $(cargo tree --locked --workspace --depth 0 --prefix none | cut -d' ' -f1); do
    for fingerprint in "$target_dir"/{,*/}{debug,release}/build/"$package"/*/fingerprint; do
        ! is_external "$fingerprint" || continue
        # Cargo rebuilds an artifact if this file is missing or older than a source.
        for dep_file in "$fingerprint"/dep-*; do
            if is_fresh "$fingerprint"; then touch "$dep_file"; else rm -f "$dep_file"; fi
        done
    done
done
