#!/usr/bin/env bash
# Builds a Debian system for QEMU in DIR: `kernel`, `initrd`, the root file system `disk`, and `busybox` and `python.tar` for
# container images. Does nothing if DIR is up to date.
#
#   image.sh amd64|arm64 DIR
#
# Packages are extracted, and their maintainer scripts are not run, so the build executes no code of the guest and needs no root.
set -euo pipefail
[ $# -eq 2 ] || { echo "usage: image.sh amd64|arm64 DIR" >&2; exit 2; }
arch=$1 output=$(realpath -m "$2")
script=$(realpath "$0")
cd "$(dirname "$script")/../.."
. packaging/target.sh
PATH+=:/usr/sbin:/sbin

suite=bookworm
packages=('?essential' mawk systemd systemd-sysv udev dbus kmod procps iproute2 nftables e2fsprogs busybox-static)
python_packages=(python3 dash coreutils)
guest=tests/system/guest

checksum=$(cat "$script" $guest/* | sha256sum)
[ "$(cat "$output/checksum" 2>/dev/null)" != "$checksum" ] || exit 0
[ "$(id -u)" -eq 0 ] || exec fakeroot "$script" "$arch" "$output"

umask 022
mkdir -p "$output"
work=$(mktemp -d -p "$output")
trap 'rm -rf "$work"' EXIT
root=$work/root

# Uses the host's mirror, but not apt's state.
download() {
    local mirror kernel
    # shellcheck disable=SC2016  # apt expands the field.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || fail "failed to find a Debian mirror: this needs Debian and \`apt-get update\`"

    mkdir -p "$work"/{lists,archives,python}/partial
    echo "deb [arch=$arch] $mirror $suite main" >"$work/sources.list"
    local options=(-qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::Cache=$work"
        -o "Dir::State=$work" -o Dir::State::Status=/dev/null -o "APT::Architecture=$arch" -o "APT::Architectures=$arch"
        -o APT::Sandbox::User=root)
    apt-get "${options[@]}" update
    apt-get "${options[@]}" -o "Dir::Cache::Archives=$work/python" install --yes --download-only --no-install-recommends \
        "${python_packages[@]}"
    apt-get "${options[@]}" install --yes --download-only --no-install-recommends "${packages[@]}" usr-is-merged

    # The kernel's dependencies only generate an initramfs.
    kernel=$(apt-cache "${options[@]}" show "linux-image-$arch" | sed -En 's/^Depends: ([^ ]+).*/\1/p' | sed -n 1p)
    (cd "$work/archives" && apt-get "${options[@]}" download "$kernel")
}

# Records the packages as installed, so that dpkg checks Coracle's dependencies against them.
extract() {
    local dir deb name
    for dir in bin sbin lib lib64; do
        mkdir -p "$root/usr/$dir"
        ln -s "usr/$dir" "$root/$dir"
    done

    mkdir -p "$root"/var/lib/dpkg/{info,updates}
    for deb in "$work"/archives/*.deb; do
        name=$(dpkg-deb --field "$deb" Package)
        dpkg-deb --fsys-tarfile "$deb" | tar -xv --keep-directory-symlink -C "$root" |
            sed 's|^\./$|/.|; s|^\./|/|; s|/$||' >"$root/var/lib/dpkg/info/$name.list"
        { dpkg-deb --field "$deb"; printf 'Status: install ok installed\n\n'; } >>"$root/var/lib/dpkg/status"
    done
}

# Replaces the maintainer scripts. systemd creates its users at the first boot.
configure() {
    cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
    cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
    ln -s mawk "$root/usr/bin/awk"
    depmod --basedir "$root" "$release"

    : >"$root/etc/machine-id"
    echo device >"$root/etc/hostname"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"
    echo 'nameserver 10.0.2.3' >"$root/etc/resolv.conf"
    mkdir -p "$root"/{var/log/journal,srv/input}

    install -m 644 $guest/ethernet.network "$root/etc/systemd/network"
    install -m 644 $guest/test-shell.service "$root/etc/systemd/system"
    install -D -m 755 $guest/test-shell.sh "$root/usr/local/sbin/test-shell"
    local units=$root/etc/systemd/system unit
    mkdir -p "$units"/{multi-user,network-online}.target.wants
    ln -s ../test-shell.service /lib/systemd/system/systemd-networkd.service "$units/multi-user.target.wants"
    ln -s /lib/systemd/system/systemd-networkd-wait-online.service "$units/network-online.target.wants"

    # Each process costs an emulated boot about a second.
    install -D -m 644 -t "$units/systemd-udev-trigger.service.d" $guest/coldplug.conf
    for unit in modprobe@.service getty.target systemd-{logind,update-utmp,update-utmp-runlevel}.service \
        sys-kernel-{config,debug,tracing}.mount; do
        ln -s /dev/null "$units/$unit"
    done
}

# Writes the layer of a stand-in for the official Python image.
build_python_layer() {
    local layer=$work/python-layer deb
    mkdir -p "$layer"/{tmp,usr/local/bin}
    for deb in "$work"/python/*.deb; do dpkg-deb --extract "$deb" "$layer"; done
    chmod 1777 "$layer/tmp"
    ln -s /usr/bin/python3 "$layer/usr/local/bin"
    tar -c -C "$layer" --exclude=./usr/share -f "$output/python.tar" .
}

build_initrd() {
    local initrd=$work/initrd module
    mkdir -p "$initrd"/{bin,dev,root}
    cp "$root/usr/bin/busybox" "$initrd/bin"
    install -m 755 $guest/init.sh "$initrd/init"

    # The list is in load order.
    modprobe --config /dev/null --dirname "$root" --set-version "$release" --show-depends --all \
        virtio_{pci,blk,net,console,rng} crc32c_generic ext4 |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
        cp "$module" "$initrd"
        echo "/${module##*/}"
    done >"$initrd/modules"
    (cd "$initrd" && find . | cpio --quiet --create --format newc) >"$output/initrd"
}

echo "Building Debian $suite for $arch in $output"
rm -f "$output"/{checksum,disk}
download
extract
release=$(ls "$root/usr/lib/modules")
configure
build_initrd
build_python_layer
cp "$root/boot/vmlinuz-$release" "$output/kernel"
cp "$root/usr/bin/busybox" "$output"
mke2fs -q -t ext4 -E lazy_itable_init=0,root_owner=0:0 -d "$root" "$output/disk" 8G >/dev/null
echo "$checksum" >"$output/checksum"
