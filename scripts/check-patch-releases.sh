#!/usr/bin/env bash
# Fails if wasmtime or openraft has a newer patch release than the one in Cargo.lock. Those releases fix sandbox escapes
# and races in replication, and RustSec lists them late or never.
set -euo pipefail
cd "$(dirname "$0")/.."

# Updating only these crates could be held back by the crates that they pin, or by a patch that needs a newer compiler.
plan=$(cargo update --dry-run --ignore-rust-version --color never 2>&1) || { echo "$plan" >&2; exit 1; }
if grep -E '^ *Updating (wasmtime(-wasi[a-z-]*)?|openraft[a-z-]*) v' <<<"$plan" >&2; then
    echo "these crates have a newer patch release; update them with \`cargo update\`, and list the fixes in SECURITY.md" >&2
    exit 1
fi
