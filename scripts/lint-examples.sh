#!/usr/bin/env bash
# Runs the linters and type checkers of the JavaScript, Python and Go examples. `setup.sh lint` installs them.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH=$PWD/.tools/node/node_modules/.bin:$PWD/.tools/venv/bin:$PWD/.tools/go/bin:$PATH
cd wasm-examples

(cd ../adapters/javascript && biome ci --error-on-warnings && tsc)
biome ci --indent-style=space --line-width=120 --error-on-warnings hello-js/{src,package.json,tsconfig.json} testing/notes-js/src
# The examples' packages are development dependencies of the adapter.
examples=$(mktemp -d)
trap 'rm -r "$examples"' EXIT
cp -r hello-js/{src,package.json,tsconfig.json} "$examples"
cp -r testing/notes-js/src "$examples/src/notes"
ln -s "$PWD/../adapters/javascript/node_modules" "$examples"
tsc --project "$examples"

ruff check --no-cache --quiet hello-python
ruff format --no-cache --quiet --diff hello-python
mypy --cache-dir=/dev/null --config-file hello-python/pyproject.toml hello-python/app.py

(cd hello-go && GOOS=wasip1 GOARCH=wasm go vet)
unformatted=$(gofmt -d hello-go)
[ -z "$unformatted" ] || { echo "$unformatted"; exit 1; }
