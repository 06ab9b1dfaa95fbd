//! The endpoints of an ExternalName Service.
//!
//! Requests start the lookups, so an unused name causes no DNS traffic. A request waits only if there is no recent result.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Weak,
    time::Duration,
};

use ingress_config::ServicePort;
use parking_lot::Mutex;
use service_traffic::ServiceName;
use tokio::time::Instant;

use super::{Addresses, AffinityKey, Availability, Dialer, Upstream};

/// The age at which a result is refreshed in the background. The host's resolver does not report TTLs.
const REFRESH_AFTER: Duration = Duration::from_secs(5);
/// The age at which a result is no longer used.
const EXPIRE_AFTER: Duration = Duration::from_secs(60);
/// The time between a failed lookup and the next.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub struct ExternalName {
    name: String,
    upstream: Weak<Upstream>,
    state: Mutex<State>,
}

struct State {
    /// `None` during a lookup.
    next_lookup: Option<Instant>,
    last_success: Option<Instant>,
    is_failing: bool,
}

impl State {
    fn is_expired(&self, now: Instant) -> bool {
        self.last_success.is_none_or(|success| now >= success + EXPIRE_AFTER)
    }
}

impl ExternalName {
    pub fn new(name: &str, upstream: Weak<Upstream>) -> Self {
        let state = State { next_lookup: Some(Instant::now()), last_success: None, is_failing: false };
        Self { name: name.to_owned(), upstream, state: state.into() }
    }

    /// Starts a lookup if one is due.
    pub fn refresh(&self, dialer: &Dialer) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let Some(upstream) = state.next_lookup.take_if(|due| *due <= now).and_then(|_| self.upstream.upgrade()) else {
            return;
        };
        if state.is_expired(now) {
            upstream.update(&Addresses { availability: Availability::Starting, ..Addresses::default() });
        }

        // The task outlives a cancelled request, so a hanging DNS server costs one lookup at a time.
        let lookup = dialer.connector.resolve(self.name.clone());
        tokio::spawn(async move {
            let result = lookup.await;
            if let Some(this) = &upstream.external_name {
                this.complete(&upstream, result);
            }
        });
    }

    fn complete(&self, upstream: &Upstream, result: io::Result<Vec<IpAddr>>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let settled = Addresses { availability: Availability::Settled, ..Addresses::default() };

        match result.and_then(|ips| addresses(&ips, &upstream.service.port)) {
            Ok(ready) => {
                *state = State { next_lookup: Some(now + REFRESH_AFTER), last_success: Some(now), is_failing: false };
                upstream.update(&Addresses { ready, affinity_key: AffinityKey::new(&self.name), ..settled });
            }
            Err(error) => {
                if !state.is_failing {
                    tracing::warn!(service = %upstream.service, name = ?self.name, %error, "failed to resolve external name");
                }
                state.is_failing = true;
                state.next_lookup = Some(now + RETRY_AFTER);
                if state.is_expired(now) {
                    upstream.update(&settled);
                }
            }
        }
    }
}

/// Returns the Service that `NAME.NAMESPACE.svc` names, with or without the cluster domain.
pub fn cluster_service(name: &str, cluster_domain: &str) -> Option<ServiceName> {
    let name = name.to_ascii_lowercase();
    let mut labels = name.trim_end_matches('.').splitn(4, '.');
    let service = ServiceName { name: labels.next()?.to_owned(), namespace: labels.next()?.to_owned() };
    let is_cluster_domain = |domain: &str| domain.eq_ignore_ascii_case(cluster_domain.trim_end_matches('.'));
    (labels.next()? == "svc" && labels.next().is_none_or(is_cluster_domain)).then_some(service)
}

/// Returns the allowed addresses of the preferred family, sorted. The node may have no route for the other family.
fn addresses(ips: &[IpAddr], port: &ServicePort) -> io::Result<Vec<SocketAddr>> {
    let ServicePort::Number(port) = *port else { return Err(io::Error::other("the port is not a number")) };
    let allowed = || ips.iter().map(IpAddr::to_canonical).filter(|ip| is_allowed(*ip));
    let first = allowed().next().ok_or_else(|| io::Error::other("it has only loopback, link-local or reserved IPs"))?;

    let mut addresses: Vec<_> =
        allowed().filter(|ip| ip.is_ipv4() == first.is_ipv4()).map(|ip| SocketAddr::new(ip, port)).collect();
    addresses.sort_unstable();
    addresses.dedup();
    Ok(addresses)
}

/// A tenant controls the name, and must not publish the node's local servers or a cloud's metadata service with it.
fn is_allowed(ip: IpAddr) -> bool {
    let is_reserved = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    !(is_reserved || ip.is_loopback() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(ips: &[&str]) -> Option<Vec<String>> {
        let ips: Vec<_> = ips.iter().map(|ip| ip.parse().expect("an IP")).collect();
        Some(addresses(&ips, &ServicePort::Number(80)).ok()?.iter().map(SocketAddr::to_string).collect())
    }

    #[test]
    fn loopback_and_link_local_ips_are_dropped_in_every_spelling() {
        let ips = [
            "127.0.0.1",
            "127.9.9.9",
            "0.0.0.0",
            "169.254.0.7",
            "224.0.0.1",
            "::",
            "::1",
            "fe80::7",
            "::ffff:127.0.0.1",
        ];

        assert_eq!(allowed(&ips), None);
    }

    #[test]
    fn only_the_preferred_family_is_used() {
        let ips = ["::1", "192.0.2.2", "2001:db8::1", "192.0.2.1", "192.0.2.2"];

        assert_eq!(allowed(&ips).expect("addresses"), ["192.0.2.1:80", "192.0.2.2:80"]);
    }

    #[test]
    fn only_names_in_the_cluster_domain_are_services() {
        let web = Some(ServiceName { namespace: "ns".to_owned(), name: "web".to_owned() });

        for name in ["web.ns.svc", "web.ns.svc.edge.local", "Web.ns.svc.edge.local."] {
            assert_eq!(cluster_service(name, "edge.local"), web, "{name}");
        }
        for name in ["web", "web.ns", "web.ns.svc.example.com", "web.ns.pod.edge.local"] {
            assert_eq!(cluster_service(name, "edge.local"), None, "{name}");
        }
    }
}
