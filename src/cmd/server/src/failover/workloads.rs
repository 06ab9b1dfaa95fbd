//! Decides whether Ingresses and LoadBalancer Services use the virtual IP.
//!
//! They do if any server has a node. A server without one is then a witness: it votes and may lead, but it leaves the
//! IP to the others.

use std::net::IpAddr;

use api_client::Reflector;
use cluster_network::Datapath;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, api::ListParams, runtime::watcher};
use raft::RaftStore;

use crate::{Config, Network, network::cluster_info, node_role::CONTROL_PLANE};

/// This server's means of serving workloads on the virtual IP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Node,
    NoNode,
    /// Nodes listen only on their own IPs.
    UserspaceDatapath,
}

impl Role {
    pub fn of(config: &Config, network: &Network) -> Self {
        match network.cluster.datapath() {
            Datapath::Kernel if config.runs_node => Self::Node,
            Datapath::Kernel => Self::NoNode,
            Datapath::Userspace => Self::UserspaceDatapath,
        }
    }
}

/// Returns the IP that the leader publishes to nodes, Ingresses and Services. A witness on another segment has no
/// `configured` IP, and keeps the published one.
pub async fn virtual_ip(role: Role, configured: Option<IpAddr>, store: &RaftStore, client: Client) -> Option<IpAddr> {
    match role {
        Role::Node => configured,
        Role::UserspaceDatapath => None,
        Role::NoNode => {
            let data = cluster_info::read(store).await.unwrap_or_default();
            let published: Option<IpAddr> = data.get(cluster_info::VIRTUAL_IP_KEY).and_then(|ip| ip.parse().ok());
            let ip = configured.or(published)?;
            has_server_node(client).await.unwrap_or(published.is_some()).then_some(ip)
        }
    }
}

pub async fn has_server_node(client: Client) -> kube::Result<bool> {
    let nodes = Api::<Node>::all(client).list(&ListParams::default().labels(CONTROL_PLANE)).await?;
    Ok(!nodes.items.is_empty())
}

pub async fn wait_for_server_node(client: Client) {
    let selector = watcher::Config::default().labels(CONTROL_PLANE);
    Reflector::objects(Api::<Node>::all(client), selector).into_applied().next().await;
}
