#!/usr/bin/env bash
# Installs the last commit with `cargo install --locked --git`, and checks that the binary serves a Wasm app while the checkout,
# Cargo's sources and the build directory are hidden. It compiles a release build.
#
#   cargo-install.sh
set -euo pipefail

# Runs as PID 1 of new namespaces, so the cluster that `coracle run` starts ends with it.
serve_app() {
    local work=$1 directory url
    cd "$work"
    for directory in "${@:2}"; do
        [ ! -d "$directory" ] || mount -t tmpfs tmpfs "$directory"
    done
    ip link set lo up

    url=$(env -i HOME="$work" PATH=/usr/sbin:/usr/bin CORACLE_CONFIG=/dev/null CORACLE_DATAPATH=userspace CORACLE_POD_LOGS_DIR=data-dir \
        'CORACLE_EVICTION_HARD=memory.available<100Mi' bin/coracle run hello-http.wasm --detach)
    curl -fsS --noproxy '*' --max-time 60 "$url" | grep 'Hello from a WebAssembly component'
}

if [ "${1:-}" = --serve-app ]; then
    serve_app "${@:2}"
    exit
fi

checkout=$(realpath "$(dirname "$0")/../..")
build_dir=$(realpath -m "${CARGO_TARGET_DIR:-$checkout/target}/cargo-install")
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
cp "$checkout/wasm-examples/target/guests/hello-http.wasm" "$work"

# Cargo takes the sources of a Git checkout as unchanged, and would reuse the artifacts of an earlier commit.
(cd "$checkout" && scripts/check-artifacts.sh "$build_dir")

# Outside the checkout, Cargo does not read its configuration.
cd "$work"
env -u ROCKSDB_LIB_DIR -u REQUIRE_DASHBOARD cargo install --locked --git "file://$checkout" --root "$work" --target-dir "$build_dir" coracle

unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc \
    "$checkout/tests/install/cargo-install.sh" --serve-app "$work" "$checkout" "$build_dir" "${CARGO_HOME:-$HOME/.cargo}"
echo "PASSED"
