#!/usr/bin/env bash
# Starts a temporary cluster and runs benchmarks against it. Results go to bench/results.
#
#   bench.sh BINARY-DIR BENCHMARK...
set -euo pipefail
cd "$(dirname "$0")/.."
bin=$1 data=$(mktemp -d)

. scripts/cluster.sh
start_cluster "$bin/coracle" "$data" --datapath userspace
trap 'stop_cluster; rm -rf "$data"' EXIT

for guest in hello-http probe-http probe-server probe-keyvalue; do
    "$bin/coracle" image import "wasm-examples/target/guests/$guest.wasm" --name "coracle.local/$guest:v1" --data-dir "$data"
done
"$bin/bench" "${@:2}" --coracle "$bin/coracle" --kubeconfig "$data/admin.kubeconfig"
