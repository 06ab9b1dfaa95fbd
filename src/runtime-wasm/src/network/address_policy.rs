//! The policy for the addresses that a guest binds and reaches, shared by `wasi:sockets` and `wasi:http`.
//!
//! Most guests run in the node's network namespace, so this policy stands in for a namespace of their own: the Pod IP is their only
//! address, and `localhost` in any spelling means the Pod. Privileged ports are shifted by [`cni::ports`].

use std::net::{IpAddr, SocketAddr};

use wasmtime_wasi::sockets::SocketAddrUse;

/// The address policy of one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressPolicy {
    /// The guest shares the node's network namespace and is confined to this Pod IP.
    Confined(IpAddr),
    /// The Pod has `hostNetwork`, or a network namespace of its own that confines it.
    Unconfined,
}

impl AddressPolicy {
    /// Translates the address of a bind. Returns `None` if the address is not the Pod's.
    pub fn bind_address(self, requested: SocketAddr) -> Option<SocketAddr> {
        let Self::Confined(pod_ip) = self else { return Some(requested) };
        let is_own = is_localhost(requested.ip()) || requested.ip().to_canonical() == pod_ip;
        is_own.then(|| SocketAddr::new(pod_ip, cni::listen_port(requested.port())))
    }

    /// Translates the destination of a connection or datagram.
    pub fn destination(self, requested: SocketAddr) -> SocketAddr {
        match self {
            Self::Confined(pod_ip) if is_localhost(requested.ip()) => {
                SocketAddr::new(pod_ip, cni::listen_port(requested.port()))
            }
            Self::Confined(_) if requested.ip().to_canonical().is_ipv4() => {
                cni::dial_address(SocketAddr::new(requested.ip().to_canonical(), requested.port()))
            }
            Self::Confined(_) | Self::Unconfined => cni::dial_address(requested),
        }
    }

    /// The address to bind before connecting to a translated `destination`, so that other Pods see the Pod IP as the source.
    ///
    /// Returns `None` for other hosts, which a loopback source address cannot reach.
    pub fn source_address(self, destination: SocketAddr) -> Option<SocketAddr> {
        let Self::Confined(pod_ip) = self else { return None };
        (destination.ip().is_loopback() || destination.ip() == pod_ip).then(|| SocketAddr::new(pod_ip, 0))
    }

    /// Undoes the port shift in an address that is reported to the guest.
    pub fn guest_address(self, mut actual: SocketAddr) -> SocketAddr {
        if cni::is_cluster_address(actual.ip()) {
            actual.set_port(cni::shown_port(actual.port()));
        }
        actual
    }

    /// Checks an address just before the syscall. Translated addresses always pass; this catches any path that skips translation.
    pub fn allows(self, address: SocketAddr, usage: SocketAddrUse) -> bool {
        let Self::Confined(pod_ip) = self else { return true };
        match usage {
            // wasmtime reports the implicit bind of `connect` as a wildcard bind. Such a socket cannot listen.
            SocketAddrUse::TcpBind => address.ip() == pod_ip || address.ip().is_unspecified() && address.port() == 0,
            SocketAddrUse::TcpListen | SocketAddrUse::UdpBind => address.ip() == pod_ip,
            SocketAddrUse::TcpConnect | SocketAddrUse::UdpSend => !is_localhost(address.ip()),
            SocketAddrUse::TcpAccept | SocketAddrUse::UdpReceive => true,
        }
    }
}

/// Whether the kernel would deliver to the node's own loopback. Pod and Service IPs in 127.0.0.0/8 do not count.
pub(super) fn is_localhost(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_unspecified() || ip.is_loopback() && !cni::is_cluster_address(ip)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    const POD_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 64, 0, 9));
    const CONFINED: AddressPolicy = AddressPolicy::Confined(POD_IP);
    const LOCALHOST: [&str; 7] =
        ["0.0.0.0", "127.0.0.1", "127.0.0.53", "[::]", "[::1]", "[::ffff:127.0.0.1]", "[::ffff:0.0.0.0]"];

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("a socket address")
    }

    #[test]
    fn localhost_in_any_spelling_is_the_pod() {
        for host in LOCALHOST {
            let requested = address(&format!("{host}:8080"));

            assert_eq!(CONFINED.bind_address(requested), Some(address("127.64.0.9:8080")), "{host}");
            assert_eq!(CONFINED.destination(requested), address("127.64.0.9:8080"), "{host}");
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
            assert_eq!(CONFINED.destination(address(text)), address(text));
        }
        assert_eq!(CONFINED.destination(address("127.96.0.1:443")).port(), cni::listen_port(443));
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
            assert_eq!(policy.destination(requested), requested);
            assert_eq!(policy.guest_address(requested), requested);
        }
        assert_eq!(policy.destination(address("127.96.0.1:443")).port(), cni::listen_port(443));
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
        fn translated_addresses_pass_the_check_and_avoid_the_nodes_loopback(ip in any_ip(), port: u16) {
            let destination = CONFINED.destination(SocketAddr::new(ip, port));
            let target = destination.ip().to_canonical();
            prop_assert!(!target.is_unspecified() && (!target.is_loopback() || cni::is_cluster_address(target)));
            prop_assert!(CONFINED.allows(destination, SocketAddrUse::TcpConnect));

            if let Some(bound) = CONFINED.bind_address(SocketAddr::new(ip, port)) {
                prop_assert_eq!(bound.ip(), POD_IP);
            }
        }
    }
}
