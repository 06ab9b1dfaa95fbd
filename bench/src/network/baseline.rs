//! The least that a Service needs: two namespaces behind veth pairs, and a router with one hand-written DNAT rule.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use nemesis::machines::namespaces::Network;

use crate::{error::BenchError, testbed::shell};

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 2, 0, 1), 80);

pub struct Baseline {
    pub client: Network,
    pub server: Network,
    /// The address that the router translates to the server's.
    pub service: SocketAddr,
    _router: Network,
}

impl Baseline {
    pub async fn new(server_port: u16) -> Result<Self, BenchError> {
        let create = || Network::new().map_err(BenchError::file("a new network namespace"));
        let (router, client, server) = (create()?, create()?, create()?);

        for (subnet, host) in [(0, &client), (1, &server)] {
            let (link, gateway) = (format!("veth{subnet}"), format!("10.1.{subnet}.1"));
            shell(&router, format!("ip link add {link} up type veth peer name eth0 netns {}", host.path())).await?;
            shell(&router, format!("ip address add {gateway}/24 dev {link}")).await?;
            shell(host, format!("ip link set eth0 up; ip address add 10.1.{subnet}.2/24 dev eth0")).await?;
            shell(host, format!("ip route add default via {gateway}")).await?;
        }

        let rule = format!("ip daddr {} tcp dport {} dnat to 10.1.1.2:{server_port}", SERVICE.ip(), SERVICE.port());
        let table =
            format!("table ip nat {{ chain prerouting {{ type nat hook prerouting priority dstnat; {rule}; }}; }}");
        shell(&router, format!("echo 1 > /proc/sys/net/ipv4/ip_forward; nft '{table}'")).await?;
        Ok(Self { client, server, service: SERVICE.into(), _router: router })
    }
}
