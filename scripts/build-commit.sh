#!/usr/bin/env bash
# Builds the dev binary of a commit of this repository, unless it exists, and prints its path.
#
#   build-commit.sh COMMIT
set -euo pipefail
cd "$(dirname "$0")/.."

commit=$(git rev-parse --verify --quiet "$1^{commit}") || {
    echo "failed to find commit $1; in a shallow clone, run \`git fetch --unshallow\`" >&2
    exit 1
}
dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")/commits/$commit

if [ ! -x "$dir/coracle" ]; then
    mkdir -p "$dir/source"
    git archive "$commit" | tar -x -C "$dir/source"
    # The crates have the same names as the current ones, so they need a target directory of their own.
    (cd "$dir/source" && CARGO_TARGET_DIR=$dir/target CARGO_INCREMENTAL=0 RUSTC_WRAPPER='' \
        cargo build --locked -p coracle >&2)
    mv "$dir/target/debug/coracle" "$dir/coracle"
    rm -rf "$dir/source" "$dir/target"
fi
echo "$dir/coracle"
