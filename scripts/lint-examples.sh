#!/usr/bin/env bash
# Runs the linters and type checkers of the JavaScript, Python and Go examples. `setup.sh lint` installs them.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH=$PWD/.tools/node/node_modules/.bin:$PWD/.tools/venv/bin:$PWD/.tools/go/bin:$PATH
cd wasm-examples

(cd ../adapters/javascript && biome ci --error-on-warnings && tsc)
biome ci --indent-style=space --line-width=120 --error-on-warnings {hello,chat}-js/{src,package.json,tsconfig.json} chat-js/public/chat.js \
    mqtt-sensors/page/src/chart.js ../tests/e2e/live/*.mjs ../bench/projects/ws-server.ts testing/notes-js/src testing/notes-linux/express \
    ../bench/projects/react-router
# The examples' packages are development dependencies of the adapter.
examples=$(mktemp -d)
trap 'rm -r "$examples"' EXIT
cp -r hello-js/{src,package.json,tsconfig.json} "$examples"
cp -r testing/notes-js/src "$examples/src/notes"
cp -r chat-js/src "$examples/src/chat"
cp ../bench/projects/ws-server.ts "$examples/src"
ln -s "$PWD/../adapters/javascript/node_modules" "$examples"
tsc --project "$examples"
for script in chat-js/public/chat.js mqtt-sensors/page/src/chart.js; do
    tsc --ignoreConfig --strict --noEmit --allowJs --lib es2024,dom --target es2024 "$script"
done

python=(../adapters/python hello-python chat-python testing/notes-python testing/notes-linux/fastapi ../bench/projects/fastapi)
ruff check --no-cache --quiet --config ../adapters/python/.ruff.toml "${python[@]}"
ruff format --no-cache --quiet --diff --config ../adapters/python/.ruff.toml "${python[@]}"
componentize-py --quiet --wit-path ../adapters/wit --world interpreter bindings "$examples/bindings"
mypy=(mypy --strict --cache-dir="$examples/mypy" --follow-imports=silent --python-version 3.14)
MYPYPATH=$examples/bindings "${mypy[@]}" ../adapters/python/{builder,guest,tests}
"${mypy[@]}" hello-python
# GRIP's libraries have no types.
"${mypy[@]}" --ignore-missing-imports chat-python
"${mypy[@]}" testing/notes-python

(cd hello-go && GOOS=wasip1 GOARCH=wasm go vet)
(cd chat-go && GOOS=wasip1 GOARCH=wasm go vet)
(cd testing/notes-go && GOOS=wasip1 GOARCH=wasm go vet)
(cd testing/notes-linux/go && go vet)
(cd testing/probe-writes/linux && go vet)
rustfmt --check --edition 2024 testing/notes-linux/axum/src/main.rs
(cd ../adapters/go && go vet ./builder && GOOS=wasip1 GOARCH=wasm go vet ./guest/... ./shims/...)
unformatted=$(gofmt -d ../adapters/go hello-go chat-go testing/notes-go testing/notes-linux/go testing/probe-writes/linux)
[ -z "$unformatted" ] || { echo "$unformatted"; exit 1; }
