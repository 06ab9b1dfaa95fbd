#!/usr/bin/env bash
# Saves a store written by the given binary as a fixture for the compatibility tests of later versions
# (tests/e2e/servers/formats.rs). Run it once for each new on-disk format.
#
#   sample-store.sh CORACLE [NAME]     NAME defaults to the format's number. With snapshot-N, it saves a snapshot instead
set -euo pipefail
coracle=$(realpath "$1")
cd "$(dirname "$0")/.."
data=$(mktemp -d)
trap 'kill "${SERVER_PID:-}" 2>/dev/null || true; rm -rf "$data"' EXIT
export CORACLE_CONFIG=/dev/null CORACLE_DATAPATH=userspace KUBECONFIG=$data/admin.kubeconfig PATH=$PWD/.tools/bin:$PATH

role=(server)
[[ ${2:-} != snapshot-* ]] || role=(up --node-name node --kubelet-listen 127.0.0.1:0)
start() {
    coproc SERVER { exec "$coracle" "${role[@]}" --server-name s0 --listen 127.0.0.1:0 --data-dir "$data"; }
    grep -q "export KUBECONFIG=" <&"${SERVER[0]}"
}
stop_with() {
    kill "$1" "$SERVER_PID"
    wait
}

# The first run's writes end up in SST files; the second run's stay in the write-ahead log.
start
kubectl create namespace sample
for name in changed deleted kept; do kubectl -n sample create configmap "$name" --from-literal life=first; done
kubectl -n sample create secret generic changed --from-literal value=overwritten-Hp4iSj6KcU0eAv9RmF2nXb7TgW5y
kubectl -n sample create secret generic deleted --from-literal value=deleted-Lt8wOd3PzI6rBy1QkV4mJh9EsC2x
kubectl -n sample create secret generic kept --from-literal value=kept-Qm7vXz2LpR9aTc4WyH8dNf3JsB6g
"$coracle" kv set life first -n sample
"$coracle" sql app "CREATE TABLE t (life); INSERT INTO t VALUES ('first')" -n sample
stop_with -TERM
start
"$coracle" kv set life second -n sample
"$coracle" sql app "UPDATE t SET life = 'second'" -n sample
kubectl -n sample patch configmap changed --type merge --patch '{"data": {"life": "second"}}'
kubectl -n sample patch secret changed --patch '{"stringData": {"value": "changed-Zk5uEo1VbM8qGx3YtD7hCr2LwN9f"}}'
kubectl -n sample delete configmap,secret deleted
if [[ ${2:-} == snapshot-* ]]; then
    sample=tests/e2e/servers/formats/$2
    printf '\0asm\1\0\0\0' >"$data/empty.wasm"
    "$coracle" image push "$data/empty.wasm" sample:v1
    kubectl apply -f tests/e2e/servers/formats/snapshot-2.yaml
    volume=$data/agent/volumes/bbbbbbbb/pvc-sample
    mkdir -p "$volume/dir"
    echo kept >"$volume/dir/file"
    ln -s dir/file "$volume/link"
    "$coracle" snapshot save --volumes "$sample.snapshot"
    cp "$data/server/encryption/keys" "$sample.keys"
    stop_with -TERM
    exit
fi
stop_with -KILL

# Leave out the private keys, which the tests generate. Only the key of the sample's Secrets is included.
mapfile -t keys < <(cd "$data" && find server -path server/encryption/keys)
read -r _ format <"$data/server/store/FORMAT"
sample=tests/e2e/servers/formats/${2:-$format}.tar.gz
tar -czf "$sample" -C "$data" --owner 0 --group 0 --exclude 'LOG*' --exclude 'ballast*' \
    server/identity.json server/store "${keys[@]}"
echo "$sample"
