# Packages the files that package.sh has put in %%{tree}. That script defines the other macros too.

# The binary is already stripped, and may be for another architecture. The SBOM has its checksum.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

# Reproducible output.
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: coracle
Version: %{package_version}
Release: %{revision}
Summary: Lightweight Kubernetes that runs WebAssembly natively
License: Apache-2.0
URL: https://github.com/coracle-dev/coracle
Packager: %{maintainer}
AutoReqProv: no
Requires: %{requirements}
Recommends: ca-certificates

%description
Coracle is a Kubernetes cluster in one binary: API server, replicated store,
scheduler, controllers, kubelet, Pod network, DNS, ingress proxy and a runtime
for WebAssembly components and Linux containers.

The package starts no service. Enable coracle@up for a single-node cluster, or
coracle@server and coracle@agent for the separate roles.

%install
cp -a "%{tree}/." "%{buildroot}"

%post
/usr/share/coracle/configure

# The argument is the number of versions that remain installed: 0 on removal, and 1 on an upgrade.
%preun
[ "$1" -eq 0 ] || exit 0
# Pods outlive their unit, and could not be stopped without the binary.
env -u CORACLE_DATA_DIR -u CORACLE_CONFIG /usr/bin/coracle uninstall --stop-only --yes >/dev/null ||
    echo "coracle: some processes, mounts or firewall rules may remain until the next reboot" >&2

%postun
[ "$1" -eq 0 ] || exit 0
for role in up server agent; do rm -f /etc/systemd/system/multi-user.target.wants/coracle@$role.service; done
[ ! -d /var/lib/coracle ] || rmdir /var/lib/coracle 2>/dev/null || echo "coracle: the data in /var/lib/coracle is kept" >&2
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true

%files
/usr/bin/coracle
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/coracle
/usr/share/coracle
/usr/share/fish/vendor_completions.d/coracle.fish
/usr/share/zsh/site-functions/_coracle
%doc /usr/share/doc/coracle
%doc /usr/share/man/man1/*
# `coracle uninstall` recognises the RPM by this directory.
%license /usr/share/licenses/coracle

%changelog
* %{changelog_date} %{maintainer} - %{version}-%{release}
- Build of Coracle %{version}
