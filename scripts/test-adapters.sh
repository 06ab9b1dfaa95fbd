#!/usr/bin/env bash
# Runs the unit tests of the language adapters, which need no engine and no cluster.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH=$PWD/.tools/go/bin:$PATH
cd adapters

(cd javascript && node --test tests/*.test.js)
(cd python && PYTHONPATH=guest:../../.tools/python python3 -B -m unittest discover --quiet --start-directory tests)
(cd go && go test ./...)
(cd ../wasm-examples/hello-go && go test)
