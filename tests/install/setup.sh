#!/usr/bin/env bash
# Tests scripts/setup.sh in a minimal Debian system with only Rust, make and git, as a user with sudo and without
# micromamba. The system shares the host's network. Needs root.
#
#   setup.sh SUITE [ROOT]              keeps the system if ROOT is given
#   setup.sh --enter ROOT COMMAND      runs a command as the user in the checkout of a kept system
set -euo pipefail
fail() { echo "FAILED: $*" >&2; exit 1; }
[ "$(id -u)" -eq 0 ] || fail "this script requires root"
self=$(realpath "$0")
checkout=${self%/tests/*}

# Runs as PID 1 of new namespaces, so mounts and servers end with it. After chroot, creating a user namespace would
# fail.
enter() {
    local rust
    rust=$(cd "$checkout" && rustc --print sysroot)
    mount --bind "$1" "$1"
    cd "$1"
    mount --bind -o ro "$rust" opt/rust
    mount -t proc proc proc
    mount --rbind /dev dev
    mount --rbind /sys sys
    pivot_root . mnt
    PATH=/usr/sbin:/usr/bin
    hash -r
    umount --lazy /mnt

    env -i --chdir /home/user/coracle HOME=/home/user USER=user PATH=/opt/rust/bin:/usr/local/bin:/usr/bin \
        NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt \
        setpriv --reuid user --regid user --init-groups bash -euo pipefail -c "$2"
}

case ${1:?usage: setup.sh SUITE [ROOT]} in
    --enter) exec unshare --mount --pid --fork --kill-child "$self" --init "$(realpath "$2")" "$3" ;;
    --init) enter "$2" "$3"; exit ;;
esac

inside() { "$self" --enter "$root" "$1" </dev/null; }

create_system() {
    # Debian's installer adds the last four to every system, with their units.
    debootstrap --variant=minbase --include=ca-certificates,git,make,sudo,systemd,e2fsprogs,nftables,procps "$1" "$root" >/dev/null
    cp /etc/hosts "$root/etc"
    echo "127.0.1.1 $(uname -n)" >>"$root/etc/hosts"
    apt-config dump Acquire::http Acquire::Check-Date Acquire::Check-Valid-Until >"$root/etc/apt/apt.conf.d/99host"
    cp -r /usr/local/share/ca-certificates "$root/usr/local/share"
    chroot "$root" update-ca-certificates >/dev/null

    chroot "$root" useradd --create-home user
    echo 'user ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/user"
    mkdir "$root"/{opt/rust,home/user/coracle}
    git -C "$checkout" ls-files -z | tar -C "$checkout" --null -T - -c | tar -x -C "$root/home/user/coracle"
    chroot "$root" chown -R user: /home/user

    # Compiling these would take most of the test's time.
    local name program
    for name in cargo-nextest cargo-deny; do
        program=$(PATH=$PATH:${CARGO_TARGET_DIR:-$checkout/target}/$name/bin command -v $name) || continue
        cp "$program" "$root/usr/local/bin"
    done
}

services() {
    (cd "$root" && find etc/{init.d,systemd} usr/lib/systemd/system | sort && cut -d : -f 1 etc/passwd)
}

if [ $# -eq 1 ]; then
    root=$(mktemp -d)
    trap 'rm -rf --one-file-system "$root"' EXIT
    chmod 755 "$root"
else
    root=$2
fi

create_system "$1"
before=$(services)
inside 'scripts/setup.sh build client'
inside '.tools/bin/kubectl version --client; test ! -e .tools/bin/redis-server'
inside 'scripts/setup.sh lint rocksdb test'
diff <(echo "$before") <(services) || fail "setup.sh added the services or users above"

rm "$root/etc/sudoers.d/user"
second_run=$(inside 'scripts/setup.sh build client lint rocksdb test') || fail "the second run needs sudo"
! grep -v 'to run the checks that use it' <<<"$second_run" || fail "the second run fetched something"
echo 'user ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/user"

inside 'unshare --map-current-user --net --keep-caps tests/install/servers.sh'
echo "PASSED"
