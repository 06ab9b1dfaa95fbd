//! The host's `resolv.conf`.

use std::{
    fs,
    net::{IpAddr, SocketAddr, SocketAddrV6},
    path::Path,
};

use nix::net::if_::if_nametoindex;

const DNS_PORT: u16 = 53;

/// The directives of a `resolv.conf` that Pods inherit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// The DNS servers, in order of preference.
    pub nameservers: Vec<SocketAddr>,
    /// The search domains.
    pub searches: Vec<String>,
    /// Resolver options such as `ndots:2`.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Reads the file. Like libc, it skips invalid lines, and treats an unreadable file as empty.
    ///
    /// Callers read it on every use. That takes microseconds, and unlike inotify it also follows replaced symlinks and bind mounts.
    pub fn read(path: &Path) -> Self {
        Self::parse(&String::from_utf8_lossy(&fs::read(path).unwrap_or_default()))
    }

    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.trim_start_matches('\u{feff}').split(['\n', '\r']) {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => config.nameservers.extend(words.next().and_then(parse_nameserver)),
                // The last of these lines wins. systemd-resolved writes "search ." for an empty list.
                Some("search" | "domain") => {
                    let domains = words.map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
                    config.searches = domains.map(str::to_owned).collect();
                }
                Some("options") => config.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        config
    }
}

/// Parses an IP, or a link-local IPv6 address with its zone, such as `fe80::1%eth0`.
fn parse_nameserver(text: &str) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return text.parse().ok().map(|ip: IpAddr| SocketAddr::new(ip, DNS_PORT));
    };
    let scope_id = zone.parse().ok().or_else(|| if_nametoindex(zone).ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, DNS_PORT, 0, scope_id).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_are_parsed_with_any_line_ending() {
        let lines = [
            "\u{feff}nameserver 10.0.0.1 # DHCP",
            "; nameserver 10.0.0.2",
            "nameserver invalid",
            "nameserver fe80::1%lo",
            "domain a",
            "search b. c .",
            "options edns0",
            "options ndots:2",
        ];

        for line_ending in ["\n", "\r\n", "\r"] {
            let config = ResolvConf::parse(&lines.join(line_ending));

            let nameservers: Vec<_> = config.nameservers.iter().map(ToString::to_string).collect();
            assert_eq!(nameservers, ["10.0.0.1:53", "[fe80::1%1]:53"]);
            assert_eq!(config.searches, ["b", "c"]);
            assert_eq!(config.options, ["edns0", "ndots:2"]);
        }
    }

    #[test]
    fn every_read_sees_the_current_file() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("resolv.conf");
        assert_eq!(ResolvConf::read(&path), ResolvConf::default());

        fs::write(&path, b"# \xff\nnameserver 10.0.0.1").expect("write file");
        assert_eq!(ResolvConf::read(&path).nameservers, [SocketAddr::from(([10, 0, 0, 1], 53))]);
    }
}
