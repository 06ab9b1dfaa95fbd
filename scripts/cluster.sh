# shellcheck shell=bash
# Functions for scripts that run a cluster.

# start_cluster CORACLE DATA-DIR [FLAG...]: returns when the cluster is ready, and stops it when the script exits.
start_cluster() {
    coproc CLUSTER { exec "$1" up --data-dir "$2" "${@:3}"; }
    cluster_pid=$!
    trap stop_cluster EXIT

    # The pipe closes if the cluster fails to start.
    local line
    while read -r line <&"${CLUSTER[0]}"; do
        echo "$line"
        [[ $line != "export KUBECONFIG="* ]] || return 0
    done
    return 1
}

stop_cluster() {
    kill "$cluster_pid" 2>/dev/null || true
    wait "$cluster_pid" 2>/dev/null || true
}
