//! Translates the addresses of a host socket back to those that the guest used.
//!
//! In a single-stack Pod, a confined guest's IPv6 socket is an IPv4 socket on the host. The guest sees `[::1]` where it used
//! `[::1]`, and IPv4-mapped addresses otherwise, as on a dual-stack socket.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use rustix::io::Errno;

use crate::network::address_policy::AddressPolicy;

/// How one socket appears to the guest.
#[derive(Debug, Clone, Copy)]
pub(super) struct SocketView {
    policy: AddressPolicy,
    /// The family that the guest requested.
    pub is_ipv6: bool,
    /// The non-zero port that the guest bound.
    pub port: Option<u16>,
    /// The loopback address to report instead of the Pod IP as the local address.
    local_alias: Option<IpAddr>,
    /// The same for the peer's address.
    peer_alias: Option<IpAddr>,
}

impl SocketView {
    pub fn new(policy: AddressPolicy, is_ipv6: bool) -> Self {
        Self { policy, is_ipv6, port: None, local_alias: None, peer_alias: None }
    }

    /// The family in which to create the host socket.
    pub fn host_is_ipv6(self) -> bool {
        self.policy.pod_ip(self.is_ipv6).map_or(self.is_ipv6, |pod_ip| pod_ip.is_ipv6())
    }

    /// The view of a connection that this listener accepted.
    pub fn accepted(self) -> Self {
        Self { port: None, ..self }
    }

    /// Rejects an address of another family than the guest's socket has.
    pub fn check_family(self, address: SocketAddr) -> io::Result<()> {
        if address.is_ipv6() == self.is_ipv6 { Ok(()) } else { Err(Errno::INVAL.into()) }
    }

    pub fn record_bind(&mut self, requested: SocketAddr) {
        self.port = Some(requested.port()).filter(|port| *port != 0);
        self.local_alias = self.loopback_alias(requested);
        self.peer_alias = self.local_alias;
    }

    /// Records the bind that a connect or send to `requested` implied.
    pub fn record_implicit_bind(&mut self, requested: SocketAddr) {
        self.local_alias = self.loopback_alias(requested);
    }

    /// Records a connect or send, so that a peer in the Pod is reported under the address that the guest used for it.
    pub fn record_peer(&mut self, requested: SocketAddr, actual: SocketAddr) {
        if self.policy.is_pod_ip(actual.ip()) {
            self.peer_alias = self.loopback_alias(requested);
        }
    }

    pub fn local_address(self, actual: SocketAddr) -> SocketAddr {
        let mut address = self.translate(actual, self.local_alias);
        address.set_port(self.port.unwrap_or(address.port()));
        address
    }

    pub fn remote_address(self, actual: SocketAddr) -> SocketAddr {
        self.translate(actual, self.peer_alias)
    }

    fn translate(self, actual: SocketAddr, alias: Option<IpAddr>) -> SocketAddr {
        let mut address = self.policy.guest_address(actual);
        match (alias, actual.ip()) {
            (Some(alias), ip) if self.policy.is_pod_ip(ip) => address.set_ip(alias),
            (_, IpAddr::V4(ip)) if self.is_ipv6 => address.set_ip(ip.to_ipv6_mapped().into()),
            _ => {}
        }
        address
    }

    fn loopback_alias(self, requested: SocketAddr) -> Option<IpAddr> {
        Some(requested.ip()).filter(|ip| self.policy.is_localhost(*ip) && !ip.to_canonical().is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const POLICY: AddressPolicy = AddressPolicy::NodeNamespace(IpAddr::V4(Ipv4Addr::new(127, 64, 0, 9)));

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("a socket address")
    }

    #[test]
    fn socket_bound_to_loopback_reports_loopback_for_the_pod_only() {
        let mut view = SocketView::new(POLICY, true);

        view.record_bind(address("[::1]:0"));

        assert_eq!(view.local_address(address("127.64.0.9:40000")), address("[::1]:40000"));
        assert_eq!(view.remote_address(address("127.64.0.9:40001")), address("[::1]:40001"));
        assert_eq!(view.remote_address(address("127.64.0.7:40001")), address("[::ffff:127.64.0.7]:40001"));
    }

    #[test]
    fn peer_in_the_pod_is_reported_as_the_guest_addressed_it() {
        let (mut view, actual) = (SocketView::new(POLICY, false), address("127.64.0.9:5353"));
        view.record_bind(address("0.0.0.0:0"));

        for requested in [address("127.0.0.1:5353"), actual] {
            view.record_peer(requested, actual);

            assert_eq!(view.remote_address(actual), requested);
            assert_eq!(view.local_address(address("127.64.0.9:40000")), address("127.64.0.9:40000"));
        }
    }
}
