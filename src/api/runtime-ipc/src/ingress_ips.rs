//! The source IPs of the cluster's ingress proxies, which the agent lists in a file for the workers.
//!
//! A file needs no running agent, and a worker that finds none trusts no client.

use std::{collections::BTreeSet, fs, io, net::IpAddr, path::Path};

use crate::published;

/// The name of the file in the [`published`] directory. It has one IP per line.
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
    let path = published::create(runtime_dir)?.join(FILE);
    if fs::read_to_string(&path).unwrap_or_default() != text {
        fs_utils::files::write_private(&path, text.as_bytes())?;
    }
    Ok(())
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

        assert_eq!(fs::read_to_string(published::dir(dir.path()).join(FILE)).expect("read the list"), SAMPLE);
    }

    #[test]
    fn only_listed_ips_are_found() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!contains(dir.path(), ip("10.32.1.0")));

        let published = published::create(dir.path()).expect("create the directory");
        fs::write(published.join(FILE), SAMPLE).expect("write the list");

        let found =
            ["10.32.1.0", "::ffff:10.32.1.0", "fd00:0:0:1::", "10.32.1.1"].map(|it| contains(dir.path(), ip(it)));
        assert_eq!(found, [true, true, true, false]);
    }
}
