#!/bin/bash
# Runs commands from a virtio serial port. A request is the line `TIMEOUT COMMAND`, and its response `STATUS OUTPUT`, with
# the command and the output in Base64.
set -u
ports=(/dev/vport*)
exec 3<>"${ports[0]}"

echo ready >&3
while read -r limit command <&3; do
    timeout --kill-after 5 "$limit" bash -euo pipefail -c "$(base64 -d <<<"$command")" </dev/null >/run/test-output 2>&1 3>&-
    echo "$? $(base64 -w 0 /run/test-output)" >&3
done
