#!/usr/bin/env bash
# Runs the linters and type checkers of the JavaScript, Python and Go examples. `setup.sh lint` installs them.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH=$PWD/.tools/node/node_modules/.bin:$PWD/.tools/venv/bin:$PWD/.tools/go/bin:$PATH
cd wasm-examples

biome ci --indent-style=space --line-width=120 --error-on-warnings hello-js/app.js hello-js/package.json
tsc --noEmit --strict --allowJs --checkJs --target es2022 --lib es2022,webworker hello-js/app.js

ruff check --no-cache --quiet hello-python
ruff format --no-cache --quiet --diff hello-python
mypy --cache-dir=/dev/null --config-file hello-python/pyproject.toml hello-python/app.py

(cd hello-go && GOOS=wasip1 GOARCH=wasm go vet)
unformatted=$(gofmt -d hello-go)
[ -z "$unformatted" ] || { echo "$unformatted"; exit 1; }
