#!/usr/bin/env bash
# Records the data directory of a release's `coracle up`, which tests/e2e/samples opens with later versions. Run it as root, after
# `make guests` and with zstd installed, and add the sample to that test's table. The cluster gets namespaces of its own.
#
#   sample-cluster.sh CORACLE tests/e2e/samples/COMMIT.tar.zst
set -euo pipefail
[ -n "${SAMPLE_NAMESPACE:-}" ] || SAMPLE_NAMESPACE=1 exec unshare --net --mount --uts "$0" "$@"
coracle=$(realpath "$1") sample=$(realpath "$2")
cd "$(dirname "$0")/.."
. scripts/cluster.sh
guest=$PWD/wasm-examples/target/guests/probe-keyvalue.wasm
manifests=$PWD/tests/e2e/samples/manifests

# The test gives its host the same name and IP, and the data directory the same path.
data=/var/opt
ip=192.168.10.1
hostname n1
ip link set lo up
ip link add eth0 up type veth peer name router
ip link set router up
ip address add $ip/24 dev eth0
ip route add default via 192.168.10.254
work=$(mktemp -d)
mkdir "$work/data"
mount --bind "$work/data" $data

export CORACLE_CONFIG=/dev/null CORACLE_POD_LOGS_DIR=data-dir CORACLE_KUBELET_DIR=/dev/null/kubelet
export CORACLE_EVICTION_HARD='memory.available<100Mi' CORACLE_IMAGE_GC_HIGH_THRESHOLD=100
export KUBECONFIG=$data/admin.kubeconfig HOME=$work PATH=$PWD/.tools/bin:$PATH NO_PROXY='*' no_proxy='*'

start() {
    start_cluster "$coracle" $data --node-name n1 --listen $ip:6443 "$@"
    trap 'stop_cluster; rm -rf "$work"' EXIT
}

has_subcommand() { "$coracle" "$1" --help >/dev/null 2>&1; }
wait_for() { kubectl wait --for create --for "$1" "$2" --timeout 300s; }

# write_key APP: the app stores its name in its store `default`, under the key APP.
write_key() {
    kubectl wait --for create "deployment/$1" --timeout 300s
    kubectl rollout status "deployment/$1" --timeout 300s
    local address
    address=$(kubectl get "service/$1" -o 'jsonpath={.spec.clusterIP}:{.spec.ports[0].port}')
    curl -fsS --max-time 10 --retry 30 --retry-delay 1 --retry-all-errors "http://$address/set/$1/$1"
}

start
kubectl apply -f "$manifests/crd.yaml"
wait_for 'jsonpath={.status.acceptedNames.kind}' crd/widgets.example.com
wait_for condition=Established crd/widgets.example.com
kubectl apply -f "$manifests/config.yaml"
# Before the images, which would double the sample's size.
"$coracle" snapshot save $data/sample.snapshot

"$coracle" image import --local "$guest" --name coracle.local/local:v1 --data-dir $data
"$coracle" image push "$guest" pushed:v1
kubectl apply -f "$manifests/workloads.yaml"
write_key local
kubectl exec deployment/local -- sh -c 'echo volume > /data/file'
kubectl rollout status daemonset/daemon --timeout 300s

mkdir "$work/app"
cp "$manifests/spin.toml" "$guest" "$work/app"
"$coracle" run "$work/app" --name app --detach
write_key app

if has_subcommand sql; then
    "$coracle" sql app "CREATE TABLE notes (text); INSERT INTO notes VALUES ('row')"
fi

if kubectl get crd/spinapps.core.spinkube.dev >/dev/null 2>&1; then
    "$coracle" image push "$work/app" spin:v1
    kubectl apply -f "$manifests/spin-app.yaml"
    write_key spin
fi

# The cluster is its own site, so that the sample has the state of both ends.
if has_subcommand channel; then
    "$coracle" token create --role site --channel base:stable >$data/hub-token
    stop_cluster
    start --hub https://$ip:6443 --hub-token-file $data/hub-token --site-name self
    wait_for 'jsonpath={.status.connected}=true' site/self
    "$coracle" channel publish "$manifests/channel.yaml" base:stable
fi

# The test repeats the command in the first line.
list='get nodes,pods,deployments,replicasets,daemonsets,controllerrevisions,services,ingresses,secrets,configmaps,pvc,pv,widgets'
list+=' --no-headers -o custom-columns=KIND:.kind,NAME:.metadata.name,UID:.metadata.uid,IP:.spec.clusterIP'
# shellcheck disable=SC2086
objects=$(kubectl $list)
stop_cluster
printf '%s\n' "$list" "$objects" >$data/objects

# Leaves out logs, reserved disk space, sockets, the IDs of processes, and compiled code, which depends on the CPU.
tar -C $data --one-file-system --exclude 'LOG*' --exclude runtime.log --exclude 'ballast*' --exclude '*.sock' --exclude '*.ipc' \
    --exclude '*.pid' --exclude 'workers/*' --exclude 'compiled/*' -c . | zstd -19 >"$sample"
