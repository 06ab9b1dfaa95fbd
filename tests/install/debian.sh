#!/usr/bin/env bash
# Runs the README's first steps and the `console` blocks of docs/start/install.md in a minimal Debian system under systemd, and
# checks their effects. The system has its own namespaces and no network. Needs root.
#
#   debian.sh SUITE DIST-DIR [TEST...]
#
# The suite bullseye is Debian 11, which has glibc 2.31. A test is the name of a function, such as test_readme.
set -euo pipefail
[ "$(id -u)" -eq 0 ] || { echo "debian.sh: requires root" >&2; exit 1; }
[ -n "${INSTALL_TEST_NAMESPACE:-}" ] || INSTALL_TEST_NAMESPACE=1 exec unshare --mount "$0" "$@"
suite=$1 dist=$(realpath "$2")
cd "$(dirname "$0")/../.."

packages=systemd,systemd-sysv,dbus,curl,iproute2,nftables,procps,openssl,rpm,sudo,gcc,libc6-dev
base=$(realpath -m "${CARGO_TARGET_DIR:-target}/install-test-$suite-$(cksum <<<$packages | cut -d ' ' -f 1)")
arch=$(dpkg --print-architecture)
cpu=$(uname -m)
work=$(mktemp -d)
root=$work/root
cgroups=() tested_sections=()

fail() { echo "FAILED: $*" >&2; exit 1; }

inside() {
    env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive \
        nsenter --all --target "$init" timeout 300 bash -euo pipefail -c "cd /srv; $1" </dev/null
}

eventually() {
    local deadline=$((SECONDS + 120))
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out: $*"
        sleep 0.2
    done
}

bootstrap() {
    [ ! -d "$base" ] || return 0
    echo "Installing Debian in $base"
    rm -rf "$base.partial"
    debootstrap --variant=minbase --include=$packages "$suite" "$base.partial" >/dev/null
    mv "$base.partial" "$base"
}

has_init() { init=$(pgrep --parent "$nspawn" --exact systemd); }

boot() {
    mkdir "$work"/{upper,overlay,root}
    mount -t overlay overlay -o "lowerdir=$base,upperdir=$work/upper,workdir=$work/overlay" "$root"
    # Hides the host's systemd from systemd-nspawn.
    mount -t tmpfs tmpfs /run
    cp "$dist"/{*"$arch"*,*."$cpu".rpm,install.sh,SHA256SUMS} wasm-examples/target/guests/hello-http.wasm "$root/srv"

    # Without package lists, apt does not try to download recommended packages.
    rm -rf "$root"/var/lib/apt/lists/* "$root/etc/apt/sources.list"

    # systemd-nspawn creates its cgroups below the one that it starts in.
    local hierarchy cgroup
    for hierarchy in /sys/fs/cgroup{,/unified,/systemd}; do
        [ ! -f "$hierarchy/cgroup.procs" ] || cgroups+=("$hierarchy/install-test-$$")
    done
    mkdir "${cgroups[@]}"
    (
        for cgroup in "${cgroups[@]}"; do echo $BASHPID >"$cgroup/cgroup.procs"; done
        exec systemd-nspawn --quiet --boot --directory "$root" --private-network --register=no --keep-unit \
            --bind-ro "$(rustc --print sysroot):/opt/rust" --link-journal=no --resolv-conf=off --console=read-only \
            </dev/null >"$work/console" 2>&1
    ) &
    nspawn=$!
    eventually has_init
    eventually inside 'systemctl is-active multi-user.target'
    # A nearly full disk must not evict the Pods.
    inside "systemctl set-environment 'CORACLE_EVICTION_HARD=memory.available<100Mi'"
}

shut_down() {
    local status=$?
    if [ -n "${init:-}" ]; then
        [ $status -eq 0 ] || inside "journalctl --no-pager --lines 40 --unit 'coracle@*'" >&2 || true
        kill -KILL "$init"
    elif [ -n "${nspawn:-}" ]; then
        cat "$work/console" >&2
        kill "$nspawn" || true
    fi

    wait
    [ ${#cgroups[@]} -eq 0 ] || find "${cgroups[@]}" -depth -type d -delete
    ! mountpoint -q "$root" || umount "$root"
    rm -rf --one-file-system "$work"
}

# Prints `SECTION<tab>COMMAND` for every command in the `console` blocks.
documented_commands() {
    awk '/^```/ { console = ($0 == "```console"); next }
        !console && /^## / { section = substr($0, 4) }
        console && /^# / { print section "\t" substr($0, 3) }' docs/start/install.md
}

follow() {
    local command commands
    mapfile -t commands < <(documented_commands | sed -n "s/^$1\t//p")
    [ ${#commands[@]} -gt 0 ] || fail "docs/start/install.md has no commands under \"$1\""
    for command in "${commands[@]}"; do
        command=${command//amd64/$arch}
        command=${command//x86_64/$cpu}
        echo "# $command"
        inside "$command" || fail "$command"
    done
    tested_sections+=("$1")
}

# Uninstalls as documented, and then deletes the server's data, which must be all that is left.
uninstall() {
    follow "Uninstalling"
    inside 'cd /var/lib/coracle/data; test -s server/encryption/keys; rm -r server; cd /; rmdir /var/lib/coracle/{data,}' ||
        fail "uninstalling did not leave exactly the server's data"
}

host_state() {
    inside 'ip -o link; ip route show table all; ip rule; nft list ruleset; cut -d " " -f 5 /proc/1/mountinfo
        lsns --noheadings --output type --type net; pgrep --list-full "^(coracle|exe)" || true
        systemctl list-units --no-legend "coracle*"
        find / -xdev -iname "*coracle*" -not -path "/srv/*"; find /run /sys/fs/cgroup -iname "coracle*"'
}

expect_pristine() { diff <(echo "$pristine") <(host_state) || fail "$1 left the lines above"; }

expect_response() { eventually inside "curl -fsS --max-time 5 $1 | grep 'Hello from a WebAssembly component'"; }

# Prints the URL of the example, and deploys it unless it runs already.
example_url() { inside 'coracle run hello-http.wasm --detach 2>&1' | grep -om 1 'http://[0-9.:]*'; }

extract_binary() { tar -xzf "$dist"/coracle-*-linux-"$arch".tar.gz -C "$1" --strip-components 2 --wildcards '*/bin/coracle'; }

main_pid() { inside 'systemctl show --property MainPID --value coracle@up'; }

# The process keeps its PID, and executes the file that has replaced its binary.
expect_reload() {
    [ "$(main_pid)" = "$1" ] || fail "the upgrade restarted the unit"
    inside "timeout 60 sh -c 'while readlink /proc/$1/exe | grep -q deleted; do sleep 1; done'" || fail "the upgrade did not reload the unit"
}

expect_rejected_tarball() {
    inside "sh install.sh coracle-*.tar.gz 2>error && exit 1; grep 'is installed' error; rm error" || fail "install.sh ran beside a package"
}

# The user has the host's Rust toolchain, and a copy of the template's crates in place of a network.
test_readme() {
    local home=$root/home/alice
    inside 'useradd --create-home --shell /bin/bash alice
        printf "Defaults !fqdn\nalice ALL=(ALL) NOPASSWD: ALL\n" >/etc/sudoers.d/alice'
    cp -r wasm-examples/hello-axum "$work/template"
    mkdir "$home/.cargo"
    cargo vendor --quiet --manifest-path "$work/template/Cargo.toml" "$home/vendor"
    printf '[source.crates-io]\nreplace-with = "vendor"\n[source.vendor]\ndirectory = "vendor"\n' >"$home/.cargo/config.toml"
    cp README.md tests/install/readme.sh "$dist"/coracle_*_"$arch".deb "$home"
    cp wasm-examples/target/guests/hello-http.wasm "$home/app.wasm"

    inside "chown -R alice: /home/alice
        runuser --login alice --command 'PATH=/opt/rust/bin:\$PATH ./readme.sh README.md'" || fail "the README"

    inside 'rm -r /home/alice /etc/sudoers.d/alice'
    uninstall
    expect_pristine "the README"
}

test_package() {
    follow "Installing the Debian package"
    local url pid
    url=$(example_url) pid=$(main_pid)
    expect_response "$url"
    inside 'nft list table inet coracle-proxy >/dev/null; ls /usr/share/man/man1/coracle-up.1.gz >/dev/null'
    follow "Using kubectl"
    inside 'rm /root/.kube/config; echo "# edited" >>/etc/coracle/config.yaml'

    follow "Upgrading"
    expect_reload "$pid"
    inside 'grep -q edited /etc/coracle/config.yaml'
    expect_response "$url"

    expect_rejected_tarball

    inside "apt-get remove -y coracle; ! pgrep '^coracle' && ! ip -o link | grep coracle" || fail "apt-get remove left Pods"
    follow "Installing the Debian package"
    expect_response "$url"

    uninstall
    expect_pristine "the package"
}

test_maintainer_scripts() {
    follow "Installing the Debian package"
    local url pid
    url=$(example_url) pid=$(main_pid)

    inside 'printf "#!/bin/sh\nexit 101\n" >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d'
    follow "Upgrading"
    inside "readlink /proc/$pid/exe | grep deleted" || fail "an upgrade reloaded the unit against policy-rc.d"
    inside 'dpkg --remove coracle; systemctl is-active coracle@up' || fail "a removal stopped the unit against policy-rc.d"
    inside 'rm /usr/sbin/policy-rc.d'
    follow "Installing the Debian package"
    expect_reload "$pid"

    # dpkg runs `postinst abort-remove` if prerm fails.
    inside 'echo false >>/var/lib/dpkg/info/coracle.prerm; ! dpkg --remove coracle' || fail "the removal did not fail"
    [ "$(main_pid)" != "$pid" ] || fail "the removal did not stop the unit"
    expect_response "$url"
    inside 'sed -i /^false/d /var/lib/dpkg/info/coracle.prerm'

    uninstall
    expect_pristine "a failed removal"
}

test_rpm() {
    # The same binary, packaged as if it were of an earlier commit.
    extract_binary "$work"
    SOURCE_DATE_EPOCH=1700000000 COMPRESSION=gzip packaging/package.sh "$arch" "$work/coracle" "$root/srv/earlier"
    cp tests/install/host.spec "$root/srv"
    inside 'rpmbuild -bb --quiet --define "_rpmdir /srv/host" host.spec; rpm --install host/*/*.rpm'

    inside 'rpm --install earlier/*.rpm; systemctl enable --now coracle@up'
    local url pid
    url=$(example_url) pid=$(main_pid)
    expect_response "$url"
    expect_rejected_tarball

    inside 'echo "# edited" >>/etc/coracle/config.yaml'
    follow "Installing the RPM"
    expect_reload "$pid"
    expect_response "$url"
    inside 'rpm --verify coracle; rpm --query coracle | grep -v -- -2023'

    inside 'rpm --erase coracle; grep -q edited /etc/coracle/config.yaml'
    inside "! pgrep '^coracle' && ! ip -o link | grep coracle && ! ls /etc/systemd/system/*/coracle@*" || fail "rpm --erase left Pods or units"
    follow "Installing the RPM"
    expect_response "$url"

    uninstall
    expect_pristine "the RPM"
}

test_tarball() {
    inside "mkdir bad; cp SHA256SUMS *.tar.gz bad; truncate -s -1 bad/*.tar.gz
        sh install.sh bad/*.tar.gz 2>error && exit 1; grep corrupt error; rm -r bad error" || fail "a corrupt tarball was accepted"
    expect_pristine "a corrupt tarball"

    follow "Installing the tarball"
    local url pid
    url=$(example_url) pid=$(main_pid)
    follow "Installing the tarball"
    expect_reload "$pid"
    expect_response "$url"

    uninstall
    expect_pristine "the tarball"
}

test_supervision() {
    follow "Installing the Debian package"
    local url pid
    url=$(example_url)
    inside 'mkdir /run/systemd/system/coracle@up.service.d
        printf "[Service]\nWatchdogSec=6\n" >/run/systemd/system/coracle@up.service.d/watchdog.conf
        systemctl daemon-reload; systemctl restart coracle@up'
    pid=$(main_pid)

    inside 'echo "max-pods: many" >>/etc/coracle/config.yaml; ! systemctl reload coracle@up' || fail "an invalid file was reloaded"
    inside 'sed -i /many/d /etc/coracle/config.yaml; systemctl reload coracle@up; sleep 12'
    [ "$(main_pid)" = "$pid" ] || fail "the watchdog restarted a healthy unit"

    inside "kill -STOP $pid"
    eventually inside "[ ! -d /proc/$pid ] && systemctl is-active coracle@up"
    expect_response "$url"

    inside 'rm -r /run/systemd/system/coracle@up.service.d'
    uninstall
    expect_pristine "a restart by the watchdog"
}

# Powers the system off, so it is the last test.
test_host_shutdown() {
    install -D -t "$root/srv/manifests" tests/install/pre-stop.yaml
    inside "apt-get install -y ./coracle_*_$arch.deb"
    inside 'systemd-run --service-type=notify coracle server --config /dev/null --data-dir /srv/server \
            --listen 127.0.0.1:6443 --manifests-dir /srv/manifests
        KUBECONFIG=/srv/server/admin.kubeconfig coracle token create --role agent >/etc/coracle/token
        printf "join: https://127.0.0.1:6443\ntoken-file: /etc/coracle/token\n" >>/etc/coracle/config.yaml
        systemctl start coracle@agent
        coracle image import hello-http.wasm --local --name hello:v1'
    eventually test -e "$root/srv/hooks/started"

    inside 'systemctl restart coracle@agent'
    [ ! -e "$root/srv/hooks/stopped" ] || fail "restarting the agent stopped its Pod"

    # systemd-nspawn turns this signal into an orderly shutdown.
    kill "$nspawn"
    wait "$nspawn"
    unset init nspawn
    [ -e "$root/srv/hooks/stopped" ] || fail "the host shut down without running the preStop hook"
}

# The sample was written by commit 327d379. It is put where that release's unit keeps its state without a configuration file.
test_earlier_release() {
    local data=$root/var/lib/coracle/coracle-data
    mkdir -p "$data"
    tar -xzf tests/e2e/network/samples/loopback-cluster.tar.gz -C "$data" --exclude addresses
    install -m 644 scripts/coracle@.service "$root/etc/systemd/system"
    extract_binary "$root/usr/local/bin"
    inside 'systemctl daemon-reload; systemctl enable coracle@up'

    # The sample has no CAs, because they would expire. It gets those of a new cluster.
    inside 'systemd-run --unit keys --service-type=notify coracle server --config /dev/null --data-dir /srv/keys --listen 127.0.0.1:6443
        systemctl stop keys'
    mv "$root/srv/keys/server/pki" "$data/server"

    follow "Replacing a build from source with the package"
    expect_response http://127.0.0.1:30080/

    uninstall
    expect_pristine "the earlier release"
}

. tests/install/signatures.sh

trap shut_down EXIT
bootstrap
boot
pristine=$(host_state)
echo "Testing on Debian $suite with $(inside 'getconf GNU_LIBC_VERSION')"
if [ $# -gt 2 ]; then
    for test in "${@:3}"; do "$test"; done
    echo "PASSED: ${*:3}"
    exit
fi

test_readme
test_package
test_maintainer_scripts
test_rpm
test_tarball
test_signing
test_signature_verification
test_remote_upgrade
test_earlier_release
test_supervision
test_host_shutdown

untested=$(documented_commands | cut -f 1 | grep -vxFf <(printf '%s\n' "${tested_sections[@]}") || true)
[ -z "$untested" ] || fail "no test runs the commands under: $untested"
echo "PASSED"
