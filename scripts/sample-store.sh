#!/usr/bin/env bash
# Keeps a store as this program writes it, for the tests of all later versions (tests/e2e/servers/formats.rs). To be run once for each new format.
#
#   sample-store.sh CORACLE
set -euo pipefail
coracle=$(realpath "$1")
cd "$(dirname "$0")/.."
data=$(mktemp -d)
trap 'kill "${SERVER_PID:-}" 2>/dev/null || true; rm -rf "$data"' EXIT
export CORACLE_CONFIG=/dev/null KUBECONFIG=$data/admin.kubeconfig PATH=$PWD/.tools/bin:$PATH

start() {
    coproc SERVER { exec "$coracle" server --server-name s0 --listen 127.0.0.1:0 --data-dir "$data"; }
    grep -q "^export KUBECONFIG=" <&"${SERVER[0]}"
}
end_by() {
    kill "$1" "$SERVER_PID"
    wait
}

# What the first life writes ends in tables, what the second writes stays in the write-ahead log.
start
kubectl create namespace sample
for name in changed deleted kept; do kubectl -n sample create configmap "$name" --from-literal life=first; done
end_by -TERM
start
kubectl -n sample patch configmap changed --type merge --patch '{"data": {"life": "second"}}'
kubectl -n sample delete configmap deleted
end_by -KILL

# No keys: a server that began its cluster makes new ones.
read -r _ format <"$data/server/store/FORMAT"
sample=tests/e2e/servers/formats/$format.tar.gz
tar -czf "$sample" -C "$data" --owner 0 --group 0 --exclude 'LOG*' --exclude ballast server/identity.json server/store
echo "$sample"
