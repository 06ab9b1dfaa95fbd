//! The properties of Node objects that the proxy depends on.

use std::{
    collections::BTreeMap,
    net::{IpAddr, UdpSocket},
};

use api_client::{Delta, ObjectKey};
use apimachinery::load_balancer::OFFER;
use cluster_network::node_ips;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const EXCLUDED_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// A node whose agent runs on this host.
#[derive(Debug, PartialEq, Eq)]
pub enum HostNode {
    Own(OwnNode),
    Other,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnNode {
    pub zone: Option<String>,
    /// The first InternalIP.
    pub ip: Option<IpAddr>,
    /// Empty unless the node serves LoadBalancer Services, because nodes behind one NAT share an ExternalIP.
    pub external_ips: Vec<IpAddr>,
}

impl HostNode {
    /// Returns `None` for a node on another host.
    pub fn of(node: &Node, own_name: &str) -> Option<Self> {
        if node.name_any() != own_name {
            return is_on_this_host(node).then_some(Self::Other);
        }

        let is_load_balancer = node.annotations().contains_key(OFFER) && !node.labels().contains_key(EXCLUDED_LABEL);
        Some(Self::Own(OwnNode {
            zone: node.labels().get(ZONE_LABEL).filter(|zone| !zone.is_empty()).cloned(),
            ip: node_ips::internal(node).first().copied(),
            external_ips: if is_load_balancer { node_ips::external(node) } else { Vec::new() },
        }))
    }
}

#[derive(Default)]
pub struct Nodes {
    /// `None` until the first list.
    on_host: Option<BTreeMap<ObjectKey, HostNode>>,
    /// Outlasts the deletion of this node's Node.
    own: Option<OwnNode>,
}

impl Nodes {
    pub fn apply(&mut self, delta: Delta<HostNode>) {
        let on_host = self.on_host.get_or_insert_default();
        delta.apply_to(on_host);

        for node in on_host.values() {
            if let HostNode::Own(own) = node {
                self.own = Some(own.clone());
            }
        }
    }

    /// `None` until this node's Node has been seen.
    pub fn own(&self) -> Option<&OwnNode> {
        self.own.as_ref()
    }

    /// Whether another node runs on this host. True until that is known.
    pub fn may_share_host(&self) -> bool {
        self.on_host.as_ref().is_none_or(|nodes| nodes.values().any(|node| *node == HostNode::Other))
    }
}

fn is_on_this_host(node: &Node) -> bool {
    node_ips::internal(node).into_iter().any(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_may_be_shared_until_a_list_shows_otherwise() {
        let mut nodes = Nodes::default();
        assert!(nodes.may_share_host());

        nodes.apply(Delta::Replace([(ObjectKey::new("", "other"), HostNode::Other)].into()));
        assert!(nodes.may_share_host());

        nodes.apply(Delta::Replace(BTreeMap::new()));
        assert!(!nodes.may_share_host());
    }

    #[test]
    fn zone_outlasts_the_node() {
        let key = ObjectKey::new("", "own");
        let mut nodes = Nodes::default();
        let own = OwnNode { zone: Some("east".to_owned()), ..OwnNode::default() };
        nodes.apply(Delta::Replace([(key.clone(), HostNode::Own(own.clone()))].into()));

        nodes.apply(Delta::Delete(key, None));

        assert_eq!(nodes.own(), Some(&own));
    }
}
