//! A network path to a peer like the one to a Pod through its Service: a veth pair and DNAT.

use std::net::Ipv4Addr;

use nemesis::machines::namespaces::Network;

use crate::{Arguments, error::BenchError, testbed::shell};

const GATEWAY_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 1);

/// The peer's network namespace.
pub struct Link {
    pub network: Network,
}

impl Link {
    /// The IP that the peer listens on.
    pub const PEER_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 2);
    /// The IP that clients on the node connect to.
    pub const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 1);

    /// Returns `None` on the userspace datapath, where Pods and peers are on loopback.
    pub async fn if_kernel_datapath(arguments: &Arguments) -> Result<Option<Self>, BenchError> {
        if arguments.has_kernel_datapath() { Self::new().await.map(Some) } else { Ok(None) }
    }

    /// Connects a new namespace to the calling thread's, which must be a testbed's. The node's nftables chains apply to the link.
    async fn new() -> Result<Self, BenchError> {
        let node = Network::own().map_err(BenchError::file("the node's network namespace"))?;
        let network = Network::new().map_err(BenchError::file("a new network namespace"))?;

        shell(&node, format!("ip link add peer0 up type veth peer name eth0 netns {}", network.path())).await?;
        shell(&node, format!("ip address add {GATEWAY_IP}/24 dev peer0")).await?;
        shell(&network, format!("ip link set eth0 up; ip address add {}/24 dev eth0", Self::PEER_IP)).await?;
        shell(&network, format!("ip route add default via {GATEWAY_IP}")).await?;

        let rule = format!("ip daddr {} dnat to {}", Self::SERVICE_IP, Self::PEER_IP);
        let table = format!("table ip peer {{ chain output {{ type nat hook output priority -100; {rule}; }}; }}");
        shell(&node, format!("nft '{table}'")).await?;
        Ok(Self { network })
    }
}
