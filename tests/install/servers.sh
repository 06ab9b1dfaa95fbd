#!/usr/bin/env bash
# Starts the servers that scripts/setup.sh has unpacked, and runs its other tools. setup.sh, beside this file, runs it
# as an ordinary user in network and PID namespaces of its own, with which the servers end.
set -euo pipefail
tools=$PWD/.tools
PATH=$tools/bin:$PATH
cd "$(mktemp -d)"
ip link set lo up

# start READY-TEXT COMMAND...
start() {
    local deadline=$((SECONDS + 120))
    "${@:2}" >"$2.log" 2>&1 &
    until grep -qs "$1" "$2.log"; do
        if ! kill -0 $! 2>/dev/null || [ $SECONDS -ge $deadline ]; then
            cat "$2.log" >&2
            echo "FAILED: $2 did not start" >&2
            exit 1
        fi
        sleep 0.1
    done
    echo "$2 started"
}

start 'Ready to accept' redis-server
redis-cli ping
start running mosquitto
mosquitto_pub -t test -m test
start 'Server is ready' nats-server
start 'ready to serve client' etcd
etcdctl endpoint health
start 'Starting management server' pebble-challtestsrv

initdb --no-sync --auth=trust postgres >/dev/null
start 'ready to accept' postgres -D postgres --unix_socket_directories=
mariadb-install-db --no-defaults --datadir="$PWD/mariadb" >/dev/null
start 'ready for connections' mariadbd --no-defaults --datadir="$PWD/mariadb" --socket="$PWD/mariadb.sock"

echo "daemon off; pid $PWD/nginx.pid; error_log stderr notice; events {}" >nginx.conf
start 'start worker' nginx -c "$PWD/nginx.conf"

# These need root or certificates to do more.
containerd --version
ctr --version
"$tools/servers/usr/sbin/runc" --version
"$tools/bin/cni/bridge"
[[ $(pebble -help 2>&1) == *-config* ]]

helm version --short
"$tools/go/bin/go" version
PYTHONPATH=$tools/python python3 -c 'import grpc, kubernetes'
