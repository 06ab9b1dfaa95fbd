//! Applies a Spin component's `allowed_outbound_hosts` to its sockets.

use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use parking_lot::Mutex;
use spin_app::AllowedHosts;

use super::Protocol;

/// Maximum DNS results remembered per instance. The oldest is evicted.
const RESOLVED_MAX: usize = 256;

pub(super) struct Allowlist {
    hosts: Arc<AllowedHosts>,
    resolved: Mutex<VecDeque<(IpAddr, String)>>,
}

impl Allowlist {
    pub fn new(hosts: Arc<AllowedHosts>) -> Self {
        Self { hosts, resolved: Mutex::default() }
    }

    pub fn record_lookup(&self, name: &str, ips: &[IpAddr]) {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut resolved = self.resolved.lock();

        resolved.retain(|(ip, known)| *known != name || !ips.contains(ip));
        resolved.extend(ips.iter().map(|ip| (*ip, name.clone())));
        let excess = resolved.len().saturating_sub(RESOLVED_MAX);
        resolved.drain(..excess);
    }

    /// Whether `destination` is allowed as an IP, or under a name that the instance resolved to it.
    pub fn allows(&self, protocol: Protocol, destination: SocketAddr) -> bool {
        let scheme = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        };
        let (ip, port) = (destination.ip().to_canonical(), destination.port());

        self.hosts.allows_ip(scheme, SocketAddr::new(ip, port))
            || self
                .resolved
                .lock()
                .iter()
                .any(|(known, name)| *known == ip && self.hosts.allows_url(scheme, name, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ips_are_allowed_by_rule_or_by_the_name_that_resolved_to_them() {
        let rules = ["tcp://db.example.test:5432".to_owned(), "udp://192.0.2.9:53".to_owned()];
        let allowlist = Allowlist::new(Arc::new(AllowedHosts::parse(&rules).expect("valid rules")));
        let [db, other, dns] = [1, 2, 9].map(|host| IpAddr::from([192, 0, 2, host]));
        assert!(!allowlist.allows(Protocol::Tcp, (db, 5432).into()));

        allowlist.record_lookup("DB.example.test.", &[db]);
        allowlist.record_lookup("other.example.test", &[other]);

        assert!(allowlist.allows(Protocol::Tcp, (db, 5432).into()));
        assert!(allowlist.allows(Protocol::Udp, (dns, 53).into()));
        assert!(!allowlist.allows(Protocol::Tcp, (db, 22).into()));
        assert!(!allowlist.allows(Protocol::Udp, (db, 5432).into()));
        assert!(!allowlist.allows(Protocol::Tcp, (other, 5432).into()));
    }
}
