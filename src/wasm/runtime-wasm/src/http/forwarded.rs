//! Decides whether a request reached a proxy in front of the Pod over HTTPS.
//!
//! The built-in ingress replaces a client's `X-Forwarded-Proto`, and connects from an IP that no Pod has and no NAT uses.
//! It also relays TCP connections from that IP, for NetworkPolicy's sake, but with a lower TTL. The source IP and the TTL
//! are the proof, so there is no secret that could leak to a guest or another backend.

use std::{
    net::IpAddr,
    os::fd::AsFd,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use http::{HeaderMap, HeaderName};
use runtime_ipc::ingress_ips;
use rustix::net::sockopt;

const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The trust in the `X-Forwarded-Proto` of one connection.
pub(super) struct ForwardedProto {
    peer: IpAddr,
    /// `None` if the list of ingress IPs decides.
    is_trusted: Option<bool>,
    /// Only a match is cached, because a new node's proxy can connect before it is listed.
    is_ingress: AtomicBool,
}

impl ForwardedProto {
    /// `is_trusted` is the Pod's choice, which overrides everything else.
    pub fn new(socket: impl AsFd, peer: IpAddr, is_trusted: Option<bool>) -> Self {
        let is_trusted = is_trusted.or_else(|| may_be_relayed(socket, peer).then_some(false));
        Self { peer, is_trusted, is_ingress: AtomicBool::new(false) }
    }

    pub fn is_https(&self, headers: &HeaderMap, runtime_dir: &Path) -> bool {
        claims_https(headers) && self.is_trusted.unwrap_or_else(|| self.is_ingress(runtime_dir))
    }

    fn is_ingress(&self, runtime_dir: &Path) -> bool {
        let is_ingress = self.is_ingress.load(Ordering::Relaxed) || ingress_ips::contains(runtime_dir, self.peer);
        self.is_ingress.store(is_ingress, Ordering::Relaxed);
        is_ingress
    }
}

fn may_be_relayed(socket: impl AsFd, peer: IpAddr) -> bool {
    // Linux stores the TTL of the handshake as the multicast TTL of an accepted TCP socket.
    let ttl = match peer.to_canonical() {
        // The userspace datapath relays from other IPs, and its tunnel does not preserve the TTL.
        ip if ip.is_loopback() => return false,
        IpAddr::V4(_) => sockopt::ip_multicast_ttl(socket),
        IpAddr::V6(_) => sockopt::ipv6_multicast_hops(socket),
    };
    ttl.unwrap_or(0) <= u32::from(ingress_ips::RELAY_TTL)
}

/// As in the ingress proxy, the first entry is the client's own scheme.
fn claims_https(headers: &HeaderMap) -> bool {
    let first = headers.get(X_FORWARDED_PROTO).and_then(|value| value.to_str().ok()?.split(',').next());
    first.map(str::trim).is_some_and(|it| it.eq_ignore_ascii_case("https") || it.eq_ignore_ascii_case("wss"))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use http::HeaderValue;
    use runtime_ipc::ingress_ips::{HTTP_TTL, RELAY_TTL};
    use rustix::net::{AddressFamily, SocketType};

    use super::*;

    const INGRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 1, 0));
    const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 1, 1));

    fn headers(scheme: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(X_FORWARDED_PROTO, HeaderValue::from_static(scheme))])
    }

    /// Returns the accepted end of a connection that was opened with `ttl`.
    fn accept(ttl: u8) -> TcpStream {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
        let client = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
        sockopt::set_ip_ttl(&client, ttl.into()).expect("set the TTL");
        rustix::net::connect(&client, &listener.local_addr().expect("an address")).expect("connect");
        listener.accept().expect("accept").0
    }

    #[test]
    fn connection_that_the_ingress_relays_is_not_trusted() {
        let dir = tempfile::tempdir().expect("a directory");
        ingress_ips::write(dir.path(), &[INGRESS].into()).expect("write the list");

        let forwarded = ForwardedProto::new(accept(RELAY_TTL), INGRESS, None);

        assert!(!forwarded.is_https(&headers("https"), dir.path()));
    }

    #[test]
    fn only_the_ingress_is_trusted_unless_the_pod_decides() {
        let dir = tempfile::tempdir().expect("a directory");
        ingress_ips::write(dir.path(), &[INGRESS].into()).expect("write the list");

        for (peer, is_trusted, scheme, expected) in [
            (INGRESS, None, "https", true),
            (INGRESS, None, "HTTPS , http", true),
            (INGRESS, None, "http, https", false),
            (INGRESS, Some(false), "https", false),
            (GATEWAY, None, "https", false),
            (GATEWAY, Some(true), "https", true),
            (GATEWAY, Some(true), "http", false),
        ] {
            let is_https =
                ForwardedProto::new(accept(HTTP_TTL), peer, is_trusted).is_https(&headers(scheme), dir.path());

            assert_eq!(is_https, expected, "{peer} {is_trusted:?} {scheme}");
        }
    }

    #[test]
    fn open_connection_is_trusted_once_its_node_is_listed() {
        let dir = tempfile::tempdir().expect("a directory");
        let forwarded = ForwardedProto::new(accept(HTTP_TTL), INGRESS, None);
        assert!(!forwarded.is_https(&headers("https"), dir.path()));

        ingress_ips::write(dir.path(), &[INGRESS].into()).expect("write the list");

        assert!(forwarded.is_https(&headers("https"), dir.path()));
    }
}
