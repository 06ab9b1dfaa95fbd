//! The files that a Pod's containers share: `/etc/hosts`, `/etc/hostname`, `/etc/resolv.conf` and `/dev/shm`.

use std::{
    fs, io,
    net::IpAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use cri::v1::DnsConfig;
use rustix::mount::MountFlags;

use crate::mounts::mount_table;

/// Returns the node's hostname, which Pods on the host network use too.
pub fn host_name() -> String {
    fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

const LOCALHOST: &str = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n";

/// Creates the missing files in the Pod's directory and returns (container path, host path) pairs. If the Pod has an
/// IP, `/etc/hosts` maps its hostname to that `address`.
///
/// # Errors
/// Fails if a file cannot be written or the tmpfs cannot be mounted.
pub fn prepare(
    dir: &Path,
    dns: &DnsConfig,
    host_name: &str,
    address: Option<IpAddr>,
    host_ipc: bool,
) -> io::Result<Vec<(&'static str, PathBuf)>> {
    let file = |name: &str, text: &dyn Fn() -> io::Result<String>| {
        let path = dir.join(name);
        if !path.exists() {
            fs::write(&path, text()?)?;
        }
        Ok::<_, io::Error>(path)
    };
    let hosts = file("hosts", &|| match address {
        Some(address) => Ok(format!("{LOCALHOST}{address} {host_name}\n")),
        None => fs::read_to_string("/etc/hosts").or_else(|_| Ok(LOCALHOST.to_owned())),
    })?;

    let host_name = file("hostname", &|| Ok(format!("{host_name}\n")))?;
    let resolver = file("resolv.conf", &|| Ok(resolver(dns)))?;
    let memory = if host_ipc { PathBuf::from("/dev/shm") } else { shared_memory(dir)? };
    Ok(vec![("/etc/hosts", hosts), ("/etc/hostname", host_name), ("/etc/resolv.conf", resolver), ("/dev/shm", memory)])
}

fn resolver(dns: &DnsConfig) -> String {
    if dns.servers.is_empty() && dns.searches.is_empty() && dns.options.is_empty() {
        return fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    }
    let mut text: String = dns.servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    for (keyword, list) in [("search", &dns.searches), ("options", &dns.options)] {
        if !list.is_empty() {
            text.push_str(&format!("{keyword} {}\n", list.join(" ")));
        }
    }
    text
}

/// Mounts the Pod's `/dev/shm` tmpfs unless it is mounted already.
fn shared_memory(dir: &Path) -> io::Result<PathBuf> {
    let place = dir.join("shm");
    if mount_table()?.iter().any(|mount| mount.mount_point == place) {
        return Ok(place);
    }
    fs::DirBuilder::new().recursive(true).mode(0o755).create(&place)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount("shm", &place, "tmpfs", flags, c"mode=1777,size=65536k")?;
    Ok(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_uses_pod_dns_config_or_falls_back_to_host() {
        let list = |items: &[&str]| items.iter().map(|keyword| (*keyword).to_owned()).collect();
        let dns =
            DnsConfig { servers: list(&["1.1.1.1", "::1"]), searches: list(&["a", "b"]), options: list(&["ndots:5"]) };
        assert_eq!(resolver(&dns), "nameserver 1.1.1.1\nnameserver ::1\nsearch a b\noptions ndots:5\n");
        assert_eq!(resolver(&DnsConfig::default()), fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    }
}
