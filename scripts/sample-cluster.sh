#!/usr/bin/env bash
# Saves the data directory of `coracle up` with the demo deployed, as a fixture for the upgrade tests of later versions
# (tests/e2e/network/upgrade.rs). Run it as root; the cluster gets a network namespace of its own.
#
#   sample-cluster.sh CORACLE SAMPLE.tar.gz
set -euo pipefail
[ -n "${SAMPLE_NAMESPACE:-}" ] || SAMPLE_NAMESPACE=1 exec unshare --net --mount "$0" "$@"
coracle=$(realpath "$1") sample=$(realpath "$2")
cd "$(dirname "$0")/.."
data=$(mktemp -d)
export CORACLE_CONFIG=/dev/null CORACLE_POD_LOGS_DIR=data-dir KUBECONFIG=$data/admin.kubeconfig PATH=$PWD/.tools/bin:$PATH
ip link set lo up

. scripts/cluster.sh
start_cluster "$coracle" "$data" --node-name n1
trap 'stop_cluster; rm -rf "$data"' EXIT
"$coracle" image import wasm-examples/target/guests/hello-http.wasm --name coracle.local/hello-http:v1 --data-dir "$data"
kubectl apply -f wasm-examples/hello-http/hello-http.yaml
kubectl rollout status deployment/hello-http --timeout=60s
kubectl get pods,services -o jsonpath='{range .items[*]}{.metadata.name} {.status.podIP}{.spec.clusterIP}{"\n"}{end}' >"$data/addresses"
stop_cluster

# Leave out the private keys, which the test generates, and the compiled code, which depends on the CPU.
tar -czf "$sample" -C "$data" --owner 0 --group 0 --exclude 'LOG*' --exclude 'agent/*.log' --exclude 'ballast*' --exclude '*.sock' \
    --exclude pki --exclude '*.pem' --exclude compiled --exclude '*.lock' --exclude '*.pid' --exclude 'kube-api-access-*' addresses server agent
