//! A Pod's DNS configuration, with the semantics of `resolv.conf(5)`.

use std::{net::IpAddr, time::Duration};

/// A Pod's DNS configuration. Without servers, the node's resolver is used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    pub(super) servers: Vec<IpAddr>,
    searches: Vec<String>,
    /// A name with at least this many dots is tried as an absolute name first.
    ndots: usize,
    /// Timeout of one query to one server.
    pub(super) timeout: Duration,
    /// Number of rounds over all servers.
    pub(super) attempts: usize,
}

impl Default for DnsConfig {
    fn default() -> Self {
        Self { servers: Vec::new(), searches: Vec::new(), ndots: 1, timeout: Duration::from_secs(2), attempts: 2 }
    }
}

impl DnsConfig {
    /// Builds the configuration from the fields of CRI's `DNSConfig`. Like libc, it skips malformed servers and unknown options.
    pub fn new(servers: &[String], searches: &[String], options: &[String]) -> Self {
        let mut config = Self {
            servers: servers.iter().filter_map(|server| server.parse().ok()).collect(),
            searches: searches.to_vec(),
            ..Self::default()
        };

        for option in options {
            let (name, value) = option.split_once(':').unwrap_or((option, ""));
            match (name, value.parse::<u16>()) {
                ("ndots", Ok(value)) => config.ndots = usize::from(value.min(15)),
                ("timeout", Ok(value)) => config.timeout = Duration::from_secs(value.clamp(1, 30).into()),
                ("attempts", Ok(value)) => config.attempts = usize::from(value.clamp(1, 5)),
                _ => {}
            }
        }
        config
    }

    /// Returns the fully qualified names to query for `name`, in order.
    pub(super) fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }

        let mut names: Vec<String> =
            self.searches.iter().map(|domain| format!("{name}.{}", domain.trim_matches('.'))).collect();
        let index = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(index, name.to_owned());
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> DnsConfig {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        DnsConfig::new(
            &words("127.96.0.10 nonsense"),
            &words("default.svc.cluster.local svc.cluster.local cluster.local"),
            &words("ndots:5 timeout:1 rotate"),
        )
    }

    #[test]
    fn search_domains_come_first_below_ndots() {
        let config = config();

        assert_eq!(
            config.candidates("web"),
            ["web.default.svc.cluster.local", "web.svc.cluster.local", "web.cluster.local", "web"]
        );
        assert_eq!(config.candidates("a.b.c.d.e.f")[0], "a.b.c.d.e.f");
        assert_eq!(config.candidates("example.com."), ["example.com"]);
    }

    #[test]
    fn malformed_servers_and_unknown_options_are_skipped() {
        let config = config();

        assert_eq!((config.ndots, config.timeout, config.servers.len()), (5, Duration::from_secs(1), 1));
    }
}
