#!/usr/bin/env bash
# Builds the guests of wasm-examples into wasm-examples/target/guests/NAME.wasm.
#
#   guests.sh        all of them
#   guests.sh demo   only the one that `make run` deploys
#   guests.sh lint   runs clippy on them instead
set -euo pipefail
cd "$(dirname "$0")/../wasm-examples"
export CARGO_TARGET_DIR=${GUEST_TARGET_DIR:-$PWD/target}
p1=$CARGO_TARGET_DIR/wasm32-wasip1/release
p2=$CARGO_TARGET_DIR/wasm32-wasip2/release
out=$PWD/target/guests
mkdir -p "$out"
[ -z "${SHARED_TARGET_DIR:-}" ] || ../scripts/check-artifacts.sh "$CARGO_TARGET_DIR"

publish() { cmp -s "$1" "$out/$2" || install -m 644 "$1" "$out/$2"; }

# Clippy selects the same packages as the builds. Other features would make it compile the procedural macros again.
p2_packages=(--target wasm32-wasip2 --workspace --exclude counter-cli --exclude probe-spin2)
p1_packages=(--target wasm32-wasip1 -p counter-cli -p probe -p probe-http -p probe-spin2)
if [ "${1:-}" = lint ]; then
    cargo clippy --locked --release "${p2_packages[@]}" -- -D warnings
    exec cargo clippy --locked --release "${p1_packages[@]}" -- -D warnings
fi

cargo build --locked --release --target wasm32-wasip2 -p hello-http
publish "$p2/hello_http.wasm" hello-http.wasm
[ "${1:-}" != demo ] || exit 0

cargo build --locked --release "${p2_packages[@]}"
for file in "$p2"/*.wasm; do
    name=${file##*/}
    publish "$file" "${name//_/-}"
done

cargo build --locked --release "${p1_packages[@]}"
publish "$p1/probe_spin2.wasm" probe-spin2.wasm
publish "$p1/probe_http.wasm" probe-http-p1.wasm
publish "$p1/probe.wasm" probe-p1.wasm
publish "$p1/counter-cli.wasm" counter-cli.wasm

if [ fortune-c/fortune.c -nt "$out/fortune-c.wasm" ]; then
    clang --target=wasm32-wasi -O2 -s -o "$out/fortune-c.wasm" fortune-c/fortune.c
fi
