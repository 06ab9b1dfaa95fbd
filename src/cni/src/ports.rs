//! Privileged ports in the userspace datapath.
//!
//! An unprivileged user cannot bind a port below 1024. Such a port of a Pod or Service is shifted to 64512..=65535, above the
//! kernel's ephemeral ports. Listeners and clients apply the same rule, so they need no coordination.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::OnceLock,
};

pub use apimachinery::addresses::is_cluster_address;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
const SHIFT: u16 = u16::MAX - FIRST_UNPRIVILEGED_PORT + 1;

/// The port to bind for `port` of a cluster IP: `port` itself, or `64512 + port` if this process may not bind it.
pub fn listen_port(port: u16) -> u16 {
    shift(port, may_bind_privileged())
}

/// The inverse of [`listen_port`].
pub fn unshifted_port(port: u16) -> u16 {
    if port >= SHIFT && !may_bind_privileged() { port - SHIFT } else { port }
}

/// The address to connect to in order to reach `address`. Only ports of loopback cluster IPs are shifted.
pub fn dial_address(address: SocketAddr) -> SocketAddr {
    if is_cluster_address(address.ip()) { SocketAddr::new(address.ip(), listen_port(address.port())) } else { address }
}

/// Port 0 requests an ephemeral port and is never shifted.
fn shift(port: u16, may_bind: bool) -> u16 {
    if may_bind || port == 0 || port >= FIRST_UNPRIVILEGED_PORT { port } else { SHIFT + port }
}

/// Probes once per process, which covers root, `CAP_NET_BIND_SERVICE` and `ip_unprivileged_port_start` alike.
fn may_bind_privileged() -> bool {
    static MAY_BIND: OnceLock<bool> = OnceLock::new();
    *MAY_BIND.get_or_init(|| {
        // Neither Pods nor Services use this IP. The kernel checks the permission before it reports a port as in use.
        let probe = TcpListener::bind((Ipv4Addr::new(127, 127, 255, 254), FIRST_UNPRIVILEGED_PORT - 1));
        !probe.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privileged_ports_are_shifted_only_if_they_cannot_be_bound() {
        assert_eq!(shift(80, false), 64_592);
        assert_eq!(shift(1023, false), 65_535);
        assert_eq!(shift(1024, false), 1024);
        assert_eq!(shift(0, false), 0);
        assert_eq!(shift(80, true), 80);
    }

    #[test]
    fn unshifted_port_inverts_listen_port() {
        for port in [0, 1, 80, 443, 1023, 1024, 8080, 30_000] {
            assert_eq!(unshifted_port(listen_port(port)), port);
        }
    }

    #[test]
    fn only_ports_of_cluster_ips_are_shifted() {
        let [outside, host, service]: [SocketAddr; 3] =
            ["10.1.2.3:80", "127.0.0.1:80", "127.96.0.10:53"].map(|text| text.parse().expect("an address"));

        assert_eq!(dial_address(outside), outside);
        assert_eq!(dial_address(host), host);
        assert_eq!(dial_address(service).port(), listen_port(53));
    }
}
