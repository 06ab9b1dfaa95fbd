# shellcheck shell=bash
# The tests of signed releases. Sourced by debian.sh.
# shellcheck disable=SC2154  # debian.sh sets the variables.

# Signs the release in the system's /srv with one of the keys of `create_keys`, or leaves it unsigned.
sign_release() { packaging/checksums.sh "$root/srv" ${1:+"$work/$1.key"} >/dev/null; }

create_keys() {
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$work/release.key"
    openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out "$work/rsa.key" 2>/dev/null
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out "$work/unsupported.key"
    local name
    for name in release rsa; do openssl pkey -in "$work/$name.key" -pubout -out "$root/srv/$name.pub"; done
}

# expect_rejection MESSAGE ARGUMENTS
expect_rejection() {
    local output
    ! output=$(inside "sh install.sh $2" 2>&1) || fail "install.sh $2 succeeded"
    [[ $output == *"$1"* ]] || fail "install.sh $2 did not report \"$1\": $output"
    [ ! -e "$root/usr/local/bin/coracle" ] || fail "install.sh $2 installed the binary"
}

test_signing() {
    create_keys
    sign_release release
    sign_release
    [ ! -e "$root/srv/SHA256SUMS.sig" ] || fail "an unsigned release kept the old signature"
    ! sign_release unsupported 2>/dev/null || fail "a P-384 key was accepted"
    [ ! -e "$root/srv/SHA256SUMS.sig" ] || fail "an unsupported key left a signature"
}

test_signature_verification() {
    local tarball checksum
    tarball=$(cd "$root/srv" && echo coracle-*.tar.gz)
    checksum=$(sha256sum <"$root/srv/$tarball" | cut -d ' ' -f 1)

    sign_release
    expect_rejection "requires a signed release" "--key release.pub $tarball"
    expect_rejection "requires a signed release" "--key release.pub $tarball $checksum"
    : >"$root/srv/SHA256SUMS.sig"
    expect_rejection "is not a signature" "--key release.pub $tarball"

    sign_release release
    expect_rejection "is not a signature" "--key rsa.pub $tarball"
    expect_rejection "is not a file" "--key missing.pub $tarball"
    expect_rejection "has no PEM block" "--key SHA256SUMS $tarball"
    expect_rejection "usage" "--key '' $tarball"

    # A tarball that was replaced, first alone and then together with its checksum.
    inside "mkdir altered; cp SHA256SUMS SHA256SUMS.sig $tarball altered; echo >>altered/$tarball"
    expect_rejection "is corrupt" "--key release.pub altered/$tarball \$(sha256sum <altered/$tarball | cut -c -64)"
    inside "cd altered; sha256sum $tarball >SHA256SUMS"
    expect_rejection "is not a signature" "--key release.pub altered/$tarball"

    follow "Verifying a signed release"
    expect_rejection "is not a signature" "altered/$tarball"
    inside 'rm -r altered; ln -sf /missing /etc/coracle/release.pub'
    expect_rejection "is not a file" "$tarball"

    # Either key of a file is accepted.
    inside 'rm /etc/coracle/release.pub; cat release.pub rsa.pub >/etc/coracle/release.pub'
    local key
    for key in release rsa; do
        sign_release $key
        inside "sh install.sh $tarball | grep 'verified with /etc/coracle/release.pub'"
    done

    inside 'rm /etc/coracle/release.pub'
    uninstall
    expect_pristine "a signed release"
}

expect_upgraded_binary() {
    inside "systemctl is-active coracle@up; readlink /proc/$(main_pid)/exe | grep ^/var/lib/coracle/data/upgrade/" ||
        fail "the unit does not run the upgraded binary after $1"
}

test_remote_upgrade() {
    sign_release release
    follow "Installing the Debian package"
    local url pid
    url=$(example_url) pid=$(main_pid)
    inside 'echo "upgrade-key-file: /srv/release.pub" >>/etc/coracle/config.yaml; systemctl reload coracle@up'
    eventually inside 'coracle upgrade --status | grep enabled'

    inside "coracle upgrade coracle-*-linux-$arch.tar.gz"
    [ "$(main_pid)" = "$pid" ] || fail "coracle upgrade restarted the unit"
    expect_upgraded_binary "coracle upgrade"
    [ -z "$(inside "journalctl --unit coracle@up | sed -n '/only permitted for main PID/p'")" ] || fail "the trial notified systemd"
    [ -z "$(inside 'dpkg --verify coracle')" ] || fail "coracle upgrade changed a file of the package"

    inside 'systemctl restart coracle@up'
    expect_upgraded_binary "a restart"
    expect_response "$url"

    uninstall
    expect_pristine "coracle upgrade"
}
