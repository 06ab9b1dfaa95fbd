//! The policy for the addresses that a guest binds and reaches, shared by `wasi:sockets` and `wasi:http`.
//!
//! Wasm-only Pods have no network namespace of their own, so this policy stands in for one: the Pod IPs are a guest's only
//! addresses, and `localhost` in any spelling means the Pod.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use rustix::io::Errno;
use wasmtime_wasi::sockets::SocketAddrUse;

/// The address policy of one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressPolicy {
    /// The guest is in the node's network namespace, confined to this Pod IP. Privileged ports are shifted by [`cni::ports`], and
    /// connections to other hosts use the node's IP.
    NodeNamespace(IpAddr),
    /// The guest is in the namespace of all Wasm-only Pods, and every socket is bound to one of these Pod IPs.
    SharedNamespace { ipv4: IpAddr, ipv6: Option<Ipv6Addr> },
    /// The Pod has `hostNetwork`, or a network namespace of its own that confines it.
    Unconfined,
}

impl AddressPolicy {
    /// The Pod IP that a guest's socket of this family is bound to. In a single-stack Pod, both families use its IPv4 address.
    pub fn pod_ip(self, is_ipv6: bool) -> Option<IpAddr> {
        match self {
            Self::SharedNamespace { ipv6: Some(ip), .. } if is_ipv6 => Some(ip.into()),
            Self::SharedNamespace { ipv4: ip, .. } | Self::NodeNamespace(ip) => Some(ip),
            Self::Unconfined => None,
        }
    }

    /// Whether the guest is confined and `ip` is one of its Pod IPs.
    pub fn is_pod_ip(self, ip: IpAddr) -> bool {
        self.pod_ip(ip.is_ipv6()) == Some(ip)
    }

    /// Whether `ip` is a spelling of `localhost`.
    pub fn is_localhost(self, ip: IpAddr) -> bool {
        is_localhost(ip) || matches!(self, Self::SharedNamespace { .. }) && ip.to_canonical().is_loopback()
    }

    /// Translates the address of a bind. Returns `None` if the address is not the Pod's.
    pub fn bind_address(self, requested: SocketAddr) -> Option<SocketAddr> {
        let Some(pod_ip) = self.pod_ip(requested.is_ipv6()) else { return Some(requested) };
        let is_own = self.is_localhost(requested.ip()) || requested.ip().to_canonical() == pod_ip;
        is_own.then(|| SocketAddr::new(pod_ip, self.listen_port(requested.port())))
    }

    /// Translates the destination of a connection or datagram. Fails if it needs a Pod IP of a family that the Pod lacks.
    pub fn destination(self, requested: SocketAddr) -> io::Result<SocketAddr> {
        let Some(pod_ip) = self.pod_ip(requested.is_ipv6()) else { return Ok(cni::dial_address(requested)) };
        if self.is_localhost(requested.ip()) {
            return Ok(SocketAddr::new(pod_ip, self.listen_port(requested.port())));
        }

        match requested.ip().to_canonical() {
            ip @ IpAddr::V4(_) => Ok(cni::dial_address(SocketAddr::new(ip, requested.port()))),
            IpAddr::V6(_) if matches!(self, Self::SharedNamespace { ipv6: None, .. }) => Err(Errno::NETUNREACH.into()),
            IpAddr::V6(_) => Ok(requested),
        }
    }

    /// The address to bind before connecting to a translated `destination`, so that the peer sees the Pod IP as the source.
    ///
    /// In the node's namespace, this is `None` for other hosts, which a loopback source address cannot reach.
    pub fn source_address(self, destination: SocketAddr) -> Option<SocketAddr> {
        let pod_ip = self.pod_ip(destination.is_ipv6())?;
        let is_local = destination.ip().is_loopback() || destination.ip() == pod_ip;
        (is_local || matches!(self, Self::SharedNamespace { .. })).then(|| SocketAddr::new(pod_ip, 0))
    }

    /// Undoes the port shift in an address that is reported to the guest.
    pub fn guest_address(self, mut actual: SocketAddr) -> SocketAddr {
        if cni::is_cluster_address(actual.ip()) {
            actual.set_port(cni::unshifted_port(actual.port()));
        }
        actual
    }

    /// Checks an address just before the syscall. Translated addresses always pass; this catches any path that skips translation.
    pub fn allows(self, address: SocketAddr, usage: SocketAddrUse) -> bool {
        // wasmtime reports the implicit bind of `connect` as a wildcard bind. Such a socket cannot listen.
        let is_implicit_bind = address.ip().is_unspecified() && address.port() == 0;

        match (self, usage) {
            (Self::Unconfined, _) | (_, SocketAddrUse::TcpAccept | SocketAddrUse::UdpReceive) => true,
            (Self::NodeNamespace(_), SocketAddrUse::TcpBind) if is_implicit_bind => true,
            (_, SocketAddrUse::TcpBind | SocketAddrUse::TcpListen | SocketAddrUse::UdpBind) => {
                self.is_pod_ip(address.ip())
            }
            (_, SocketAddrUse::TcpConnect | SocketAddrUse::UdpSend) => !self.is_localhost(address.ip()),
        }
    }

    fn listen_port(self, port: u16) -> u16 {
        if matches!(self, Self::NodeNamespace(_)) { cni::listen_port(port) } else { port }
    }
}

/// Whether the kernel would deliver to the node's own loopback. Pod and Service IPs in 127.0.0.0/8 do not count.
pub(super) fn is_localhost(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_unspecified() || ip.is_loopback() && !cni::is_cluster_address(ip)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const POD_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 64, 0, 9));
    const CONFINED: AddressPolicy = AddressPolicy::NodeNamespace(POD_IP);
    const IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 9));
    const IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 9);
    const SINGLE_STACK: AddressPolicy = AddressPolicy::SharedNamespace { ipv4: IPV4, ipv6: None };
    const DUAL_STACK: AddressPolicy = AddressPolicy::SharedNamespace { ipv4: IPV4, ipv6: Some(IPV6) };
    const LOCALHOST: [&str; 7] =
        ["0.0.0.0", "127.0.0.1", "127.0.0.53", "[::]", "[::1]", "[::ffff:127.0.0.1]", "[::ffff:0.0.0.0]"];

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("a socket address")
    }

    fn destination(policy: AddressPolicy, requested: SocketAddr) -> SocketAddr {
        policy.destination(requested).expect("a reachable destination")
    }

    #[test]
    fn localhost_in_any_spelling_is_the_pod() {
        for host in LOCALHOST {
            let requested = address(&format!("{host}:8080"));

            assert_eq!(CONFINED.bind_address(requested), Some(address("127.64.0.9:8080")), "{host}");
            assert_eq!(destination(CONFINED, requested), address("127.64.0.9:8080"), "{host}");
            for usage in [SocketAddrUse::TcpBind, SocketAddrUse::TcpConnect, SocketAddrUse::UdpSend] {
                assert!(!CONFINED.allows(requested, usage), "{host} {usage:?}");
            }
        }
    }

    #[test]
    fn addresses_of_the_node_and_of_other_pods_cannot_be_bound() {
        for text in ["10.1.1.1:80", "127.64.0.7:8080", "127.96.0.10:53", "[2001:db8::1]:80", "[::ffff:10.1.1.1]:80"] {
            assert_eq!(CONFINED.bind_address(address(text)), None, "{text}");
        }
    }

    #[test]
    fn other_destinations_keep_their_ip() {
        for text in ["127.64.0.7:8080", "10.1.1.1:80", "[2001:db8::1]:80"] {
            assert_eq!(destination(CONFINED, address(text)), address(text));
        }
        assert_eq!(destination(CONFINED, address("127.96.0.1:443")).port(), cni::listen_port(443));
    }

    #[test]
    fn guest_sees_the_privileged_port_that_it_bound() {
        let bound = CONFINED.bind_address(address("0.0.0.0:80")).expect("the Pod's address");

        assert_eq!(CONFINED.guest_address(bound), address("127.64.0.9:80"));
    }

    #[test]
    fn unconfined_guests_use_addresses_unchanged() {
        let policy = AddressPolicy::Unconfined;
        for requested in ["0.0.0.0:80", "127.0.0.1:8080", "[::1]:8080", "10.1.1.1:80"].map(address) {
            assert_eq!(policy.bind_address(requested), Some(requested));
            assert_eq!(destination(policy, requested), requested);
            assert_eq!(policy.guest_address(requested), requested);
        }
        assert_eq!(destination(policy, address("127.96.0.1:443")).port(), cni::listen_port(443));
    }

    #[test]
    fn localhost_is_the_pod_ip_of_the_same_family_in_a_dual_stack_pod() {
        for (requested, expected) in [("127.64.0.1:80", "10.32.0.9:80"), ("[::1]:80", "[fd00::9]:80")] {
            assert_eq!(DUAL_STACK.bind_address(address(requested)), Some(address(expected)));
            assert_eq!(destination(DUAL_STACK, address(requested)), address(expected));
            assert_eq!(destination(SINGLE_STACK, address(requested)), address("10.32.0.9:80"));
        }
    }

    fn any_ip() -> impl Strategy<Value = IpAddr> {
        let v4 = || (prop_oneof![Just(0), Just(127), any::<u8>()], any::<[u8; 3]>());
        let v4 = move || v4().prop_map(|(first, [a, b, c])| Ipv4Addr::new(first, a, b, c));
        prop_oneof![
            v4().prop_map(IpAddr::from),
            v4().prop_map(|ip| ip.to_ipv6_mapped().into()),
            prop_oneof![0..3_u128, any::<u128>()].prop_map(|bits| Ipv6Addr::from_bits(bits).into()),
        ]
    }

    proptest! {
        #[test]
        fn sockets_in_the_shared_namespace_are_always_bound_to_a_pod_ip(ip in any_ip(), port: u16) {
            let requested = SocketAddr::new(ip, port);
            for (policy, pod_ips) in [(SINGLE_STACK, vec![IPV4]), (DUAL_STACK, vec![IPV4, IPV6.into()])] {
                prop_assert!(policy.bind_address(requested).is_none_or(|bound| pod_ips.contains(&bound.ip())));
                for usage in [SocketAddrUse::TcpBind, SocketAddrUse::UdpBind] {
                    prop_assert_eq!(policy.allows(SocketAddr::new(ip, 0), usage), pod_ips.contains(&ip));
                }

                let Ok(destination) = policy.destination(requested) else {
                    prop_assert!(policy == SINGLE_STACK && ip.to_canonical().is_ipv6());
                    continue;
                };
                let source = policy.source_address(destination).expect("a source address");
                prop_assert!(pod_ips.contains(&source.ip()) && source.is_ipv6() == destination.is_ipv6());
                prop_assert!(!destination.ip().is_loopback() && policy.allows(destination, SocketAddrUse::UdpSend));
            }
        }

        #[test]
        fn translated_addresses_pass_the_check_and_avoid_the_nodes_loopback(ip in any_ip(), port: u16) {
            let destination = destination(CONFINED, SocketAddr::new(ip, port));
            let target = destination.ip().to_canonical();
            prop_assert!(!target.is_unspecified() && (!target.is_loopback() || cni::is_cluster_address(target)));
            prop_assert!(CONFINED.allows(destination, SocketAddrUse::TcpConnect));

            if let Some(bound) = CONFINED.bind_address(SocketAddr::new(ip, port)) {
                prop_assert_eq!(bound.ip(), POD_IP);
            }
        }
    }
}
