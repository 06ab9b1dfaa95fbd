//! The source IPs of the cluster's ingress proxies, which the agent lists in a file for the workers.
//!
//! A file needs no running agent, and a worker that finds none trusts no client.

use std::{collections::BTreeSet, fs, io, net::IpAddr, path::Path};

use crate::published;

/// The name of the file in the [`published`] directory. It has one IP per line. Earlier releases have it in the runtime's directory.
const FILE: &str = "ingress-ips";

/// The IP TTL of a proxy's connections whose forwarded headers it has set. As in RFC 5082, a TTL only decreases in transit.
pub const HTTP_TTL: u8 = 255;
/// The IP TTL of its connections that may carry a client's own bytes, as for a TCPRoute or a TLSRoute.
pub const RELAY_TTL: u8 = 64;

/// Replaces the list in `runtime_dir`, unless it is up to date.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(runtime_dir: &Path, ips: &BTreeSet<IpAddr>) -> io::Result<()> {
    let text: String = ips.iter().map(|ip| ip.to_string() + "\n").collect();
    for path in [published::create(runtime_dir)?.join(FILE), runtime_dir.join(FILE)] {
        if fs::read_to_string(&path).unwrap_or_default() != text {
            fs_utils::files::write_private(&path, text.as_bytes())?;
        }
    }
    Ok(())
}

/// Publishes the list of an earlier release's agent, so that requests during an upgrade keep their scheme.
pub(crate) fn adopt_legacy_file(runtime_dir: &Path) {
    // This fails if there is no such list, or one is published already.
    let _ = fs::hard_link(runtime_dir.join(FILE), published::dir(runtime_dir).join(FILE));
}

/// Returns whether the list in `runtime_dir` has `ip`.
pub fn contains(runtime_dir: &Path, ip: IpAddr) -> bool {
    let text = fs::read_to_string(published::dir(runtime_dir).join(FILE)).unwrap_or_default();
    text.lines().any(|line| line.parse() == Ok(ip.to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "10.32.1.0\nfd00:0:0:1::\n";

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an IP")
    }

    #[test]
    fn list_has_one_ip_per_line() {
        let dir = tempfile::tempdir().expect("a directory");

        write(dir.path(), &[ip("fd00:0:0:1::"), ip("10.32.1.0")].into()).expect("write the list");

        for path in [dir.path().join(FILE), published::dir(dir.path()).join(FILE)] {
            assert_eq!(fs::read_to_string(path).expect("read the list"), SAMPLE);
        }
    }

    #[test]
    fn only_listed_ips_are_found() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!contains(dir.path(), ip("10.32.1.0")));

        fs::write(dir.path().join(FILE), SAMPLE).expect("write the list of an earlier release");
        published::create(dir.path()).expect("create the directory");

        let found =
            ["10.32.1.0", "::ffff:10.32.1.0", "fd00:0:0:1::", "10.32.1.1"].map(|it| contains(dir.path(), ip(it)));
        assert_eq!(found, [true, true, true, false]);
    }
}
