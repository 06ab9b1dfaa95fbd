#!/usr/bin/env bash
# Fails if wasmtime has a newer patch release than the one in Cargo.lock. It makes those only for vulnerabilities and
# critical bugs, and RustSec lists them late or never.
set -euo pipefail
cd "$(dirname "$0")/.."

# Updating only wasmtime could be held back by the crates that it pins, or by a patch that needs a newer compiler.
plan=$(cargo update --dry-run --ignore-rust-version --color never 2>&1) || { echo "$plan" >&2; exit 1; }
if grep -E '^ *Updating wasmtime(-wasi[a-z-]*)? v' <<<"$plan" >&2; then
    echo "wasmtime has a newer patch release; update it with \`cargo update\`, and list its fixes in SECURITY.md" >&2
    exit 1
fi
