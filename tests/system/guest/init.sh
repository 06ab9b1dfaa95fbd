#!/bin/busybox sh
# shellcheck shell=dash
# The initramfs: loads the drivers of QEMU's devices, mounts the disks, and starts systemd.
set -eu

busybox mount -t devtmpfs devtmpfs /dev
while read -r module; do
    # An accelerated CRC module fails on a CPU without the instructions.
    busybox insmod "$module" || true
done </modules

busybox mount -t ext4 /dev/vda /root
busybox mount -t ext4 -o ro /dev/vdb /root/srv/input
busybox umount /dev
exec busybox switch_root /root /lib/systemd/systemd
