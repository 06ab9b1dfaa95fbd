//! The properties of Node objects that the proxy depends on.

use std::{
    collections::BTreeMap,
    net::{IpAddr, UdpSocket},
};

use api_client::{Delta, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A node whose agent runs on this host.
#[derive(Debug, PartialEq, Eq)]
pub enum HostNode {
    Own { zone: Option<String> },
    Other,
}

impl HostNode {
    /// Returns `None` for a node on another host.
    pub fn of(node: &Node, own_name: &str) -> Option<Self> {
        if node.name_any() != own_name {
            return is_on_this_host(node).then_some(Self::Other);
        }
        Some(Self::Own { zone: node.labels().get(ZONE_LABEL).filter(|zone| !zone.is_empty()).cloned() })
    }
}

#[derive(Default)]
pub struct Nodes {
    /// `None` until the first list.
    on_host: Option<BTreeMap<ObjectKey, HostNode>>,
    /// Outlasts the deletion of this node's Node.
    zone: Option<String>,
}

impl Nodes {
    pub fn apply(&mut self, delta: Delta<HostNode>) {
        let on_host = self.on_host.get_or_insert_default();
        delta.apply_to(on_host);

        for node in on_host.values() {
            if let HostNode::Own { zone } = node {
                self.zone.clone_from(zone);
            }
        }
    }

    /// This node's zone.
    pub fn zone(&self) -> Option<String> {
        self.zone.clone()
    }

    /// Whether another node runs on this host. True until that is known.
    pub fn may_share_host(&self) -> bool {
        self.on_host.as_ref().is_none_or(|nodes| nodes.values().any(|node| *node == HostNode::Other))
    }
}

fn is_on_this_host(node: &Node) -> bool {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut internal = addresses.filter(|address| address.type_ == "InternalIP");
    internal.any(|address| address.address.parse().is_ok_and(|ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok()))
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
        nodes.apply(Delta::Replace([(key.clone(), HostNode::Own { zone: Some("east".to_owned()) })].into()));

        nodes.apply(Delta::Delete(key, None));

        assert_eq!(nodes.zone().as_deref(), Some("east"));
    }
}
