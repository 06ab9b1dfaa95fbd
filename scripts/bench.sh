#!/usr/bin/env bash
# Runs benchmarks of the `coracle` in BINARY-DIR with the `bench` beside it. Results go to bench/results.
#
#   bench.sh BINARY-DIR BENCHMARK... [FLAG...]
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH=$PWD/.tools/bin:$PATH:/usr/sbin
exec "$1/bench" "${@:2}" --coracle "$1/coracle"
