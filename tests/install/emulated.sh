#!/usr/bin/env bash
# Runs the binary of another architecture's tarball under qemu-user, and checks that it serves a Wasm Pod.
#
#   emulated.sh amd64|arm64 DIST-DIR
#
# Coracle starts its own binary again, so the emulator is registered with binfmt_misc. Since Linux 6.7, that can be done in
# a user namespace, without changing the host.
set -euo pipefail
[ $$ -eq 1 ] || exec unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
arch=$1 dist=$(realpath "$2")
cd "$(dirname "$0")/../.."
. packaging/target.sh
$is_cross || fail "$arch is this host's architecture"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tar -xzf "$dist"/coracle-*-linux-"$arch".tar.gz -C "$work" --strip-components 1
coracle=$work/bin/coracle

# The compiler process gets no environment, so QEMU_LD_PREFIX would not reach it.
printf '#!/bin/bash\nexec %q -L %q "$@"\n' "${emulator[0]}" "$QEMU_LD_PREFIX" >"$work/emulator"
chmod +x "$work/emulator"

# Matches the ELF header up to the machine type.
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc || fail "failed to mount binfmt_misc; Linux 6.7 is required"
magic=$(head -c 20 "$coracle" | od -An -v -tx1 -w20 | sed 's/ /\\x/g')
echo ":coracle:M::$magic::$work/emulator:" >/proc/sys/fs/binfmt_misc/register

ip link set lo up
export CORACLE_CONFIG=/dev/null CORACLE_POD_LOGS_DIR=data-dir CORACLE_DATA_DIR=$work/data CORACLE_EVICTION_HARD='memory.available<100Mi'
. scripts/cluster.sh
# qemu-user does not translate the netlink messages of nftables.
start_cluster "$coracle" "$CORACLE_DATA_DIR" --datapath userspace
trap 'stop_cluster; rm -rf "$work"' EXIT

"$coracle" run wasm-examples/target/guests/hello-http.wasm --detach --node-port 30080
curl -fsS --noproxy '*' --retry 10 --retry-all-errors --max-time 60 http://127.0.0.1:30080/ | grep 'Hello from a WebAssembly component'
echo "PASSED"
