#!/usr/bin/env bash
# Builds every target of the workspace as the tests do, and fails if rustc or clippy has a warning about any.
#
# `-D warnings` would make Cargo build each crate again, and would keep `make run` from starting unfinished code.
set -euo pipefail
cd "$(dirname "$0")/.."

build() { cargo build --config .cargo/dev.toml --locked --workspace --all-targets "$@"; }

build
# Cargo repeats the warnings of the crates that are up to date.
messages=$(build --quiet --message-format json)
if grep -q '^{"reason":"compiler-message"' <<<"$messages"; then
    echo "failed to pass clippy: fix the warnings above, for example with \`make fix\`" >&2
    exit 1
fi
