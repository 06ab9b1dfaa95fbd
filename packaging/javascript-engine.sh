#!/usr/bin/env bash
# Builds the JavaScript engine of this checkout, and prints the path of its release file. One file serves all architectures.
# The engine is a snapshot of a heap and differs in each build, so it is cached, and is an input of package.sh as the binary is.
set -euo pipefail
cd "$(dirname "$0")/.."

cache=$(realpath -m "${CARGO_TARGET_DIR:-target}/javascript-engine")
request=$(node -p 'JSON.stringify({action: "engine", cache: process.argv[1]})' "$cache")
response=$(node adapters/javascript/builder/main.js <<<"$request")
field() { node -p 'const response = JSON.parse(process.argv[1]); if (response.error) throw response.error; response[process.argv[2]]' "$response" "$1"; }

engine=$(field engine)
file=$cache/$(field name)
gzip -9n <"$engine" >"$file"
echo "$file"
