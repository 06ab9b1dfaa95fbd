//! Lists the ingress IPs of all nodes for the runtime, which trusts their `X-Forwarded-Proto`.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf};

use cluster_network::blocks;
use node_peers::NodeTable;
use runtime_ipc::ingress_ips;
use tokio::task::spawn_blocking;

use super::Context;

/// Keeps the list in `runtime_dir` up to date.
pub async fn publish(context: Context, runtime_dir: PathBuf) {
    let mut nodes = context.peers.nodes();

    while nodes.changed().await.is_ok() {
        let mut ips = collect(&nodes.borrow_and_update());
        if context.has_external_cni {
            // A CNI plugin may give these IPs to Pods, or masquerade clients with them.
            ips.clear();
        } else if ips.is_empty() {
            // The Nodes have not been listed yet, and the previous agent's list still applies.
            continue;
        }

        let dir = runtime_dir.clone();
        if let Ok(Err(error)) = spawn_blocking(move || ingress_ips::write(&dir, &ips)).await {
            tracing::warn!(%error, "failed to list the ingress IPs; Wasm guests may see http instead of https");
        }
    }
}

/// Skips a block that overlaps another node's, because its first address may be a Pod IP.
fn collect(nodes: &NodeTable) -> BTreeSet<IpAddr> {
    let mut ips = BTreeSet::new();
    for node in nodes.iter() {
        let primary =
            node.blocks.iter().copied().filter(|block| node.gateway_ips.contains(&blocks::gateway_ip(*block)));
        ips.extend(primary.map(blocks::ingress_ip).filter(|ip| nodes.is_owner(&node.name, *ip)));
    }
    ips
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ipnet::IpNet;
    use node_peers::NodeInfo;

    use super::*;

    fn node(name: &str, cidrs: &[&str]) -> Arc<NodeInfo> {
        let cidrs: Vec<IpNet> = cidrs.iter().map(|cidr| cidr.parse().expect("a CIDR")).collect();
        let gateway_ips = vec![blocks::gateway_ip(cidrs[0])];
        Arc::new(NodeInfo { name: name.to_owned(), gateway_ips, blocks: cidrs, ..NodeInfo::default() })
    }

    #[test]
    fn only_primary_blocks_that_a_node_owns_are_listed() {
        let nodes = NodeTable::new([
            node("a", &["10.32.0.0/24", "10.32.7.0/24"]),
            node("b", &["10.32.1.0/24"]),
            node("c", &["10.32.1.128/25"]),
        ]);

        let ips: Vec<_> = collect(&nodes).iter().map(ToString::to_string).collect();

        assert_eq!(ips, ["10.32.0.0", "10.32.1.0"]);
    }
}
