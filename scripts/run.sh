#!/usr/bin/env bash
# Starts a cluster, deploys the demo, prints its URL, and runs until it is interrupted.
#
#   run.sh CORACLE DATA-DIR [FLAG...]
set -euo pipefail
coracle=$1 data=$2
cd "$(dirname "$0")/.."
mkdir -p "$data"
kubectl=$PWD/.tools/bin/kubectl
[ -x "$kubectl" ] || kubectl=kubectl
command -v "$kubectl" >/dev/null || { scripts/setup.sh client; kubectl=$PWD/.tools/bin/kubectl; }
export KUBECONFIG=$data/admin.kubeconfig

. scripts/cluster.sh
start_cluster "$coracle" "$data" "${@:3}"

"$coracle" image import wasm-examples/target/guests/hello-http.wasm --name coracle.local/hello-http:v1 --data-dir "$data"
"$kubectl" apply -f wasm-examples/hello-http/hello-http.yaml
"$kubectl" rollout status deployment/hello-http --timeout=60s
echo
echo "Try the demo:         curl http://127.0.0.1:30080/"
echo "In another terminal:  export KUBECONFIG=$data/admin.kubeconfig CORACLE_DATA_DIR=$data PATH=$(dirname "$coracle"):$PWD/.tools/bin:\$PATH"
echo "Ctrl-C stops the cluster. Its state stays in $data"
wait "$cluster_pid"
