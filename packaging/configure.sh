#!/bin/sh
# Runs after a package or install.sh has put the files in place. Writes the default configuration, and reloads the units
# that are running.
set -eu
config=/etc/coracle/config.yaml

if [ "$0" = /usr/share/coracle/configure ]; then
    for file in /usr/local/bin/coracle /usr/local/lib/systemd/system/coracle@.service /etc/systemd/system/coracle@.service; do
        [ ! -e $file ] || echo "coracle: $file takes precedence over this package; delete it to use the package" >&2
    done
fi

# A unit that has run without a configuration file keeps its state in one of these directories. The default file would
# point it at an empty one.
if [ ! -e $config ] && [ ! -L $config ] && [ ! -e /var/lib/coracle/coracle-data ] && [ ! -e /var/lib/coracle/coracle-agent ]; then
    # Other users do not see the file, so their own clusters do not inherit its data-dir.
    [ -d /etc/coracle ] || install -d -m 700 /etc/coracle
    install -m 644 "$(dirname "$0")/config.yaml" $config
fi

[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload

# Unlike systemctl, deb-systemd-invoke honours policy-rc.d, as a Debian package must.
invoke=systemctl
[ "${DPKG_MAINTSCRIPT_PACKAGE:-}" != coracle ] || invoke=deb-systemd-invoke
# A server does not finish starting without a quorum. Its start continues after the timeout.
timeout 120 $invoke try-reload-or-restart coracle@server.service coracle@up.service coracle@agent.service ||
    echo "coracle: the new version is not serving yet; see journalctl -u 'coracle@*'" >&2
