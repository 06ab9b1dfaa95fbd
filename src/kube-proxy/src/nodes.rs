//! The properties of Node objects that the proxy depends on.

use std::{
    collections::BTreeSet,
    net::{IpAddr, UdpSocket},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Node;
use kube::{ResourceExt, runtime::watcher::Event};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

pub struct Nodes {
    own_name: String,
    zone: Option<String>,
    /// The other nodes whose agents run on this host.
    colocated: BTreeSet<String>,
    is_listing: bool,
}

impl Nodes {
    pub fn new(own_name: String) -> Self {
        Self { own_name, zone: None, colocated: BTreeSet::new(), is_listing: true }
    }

    pub fn apply(&mut self, event: Event<Arc<Node>>) {
        match event {
            Event::Init => {
                self.colocated.clear();
                self.is_listing = true;
            }
            Event::InitDone => self.is_listing = false,
            Event::InitApply(node) | Event::Apply(node) if node.name_any() == self.own_name => {
                self.zone = node.labels().get(ZONE_LABEL).filter(|zone| !zone.is_empty()).cloned();
            }
            Event::InitApply(node) | Event::Apply(node) if is_on_this_host(&node) => {
                self.colocated.insert(node.name_any());
            }
            Event::InitApply(node) | Event::Apply(node) | Event::Delete(node) => {
                self.colocated.remove(&node.name_any());
            }
        }
    }

    /// This node's zone.
    pub fn zone(&self) -> Option<String> {
        self.zone.clone()
    }

    /// Whether another node runs on this host. True until that is known.
    pub fn may_share_host(&self) -> bool {
        self.is_listing || !self.colocated.is_empty()
    }
}

fn is_on_this_host(node: &Node) -> bool {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut internal = addresses.filter(|address| address.type_ == "InternalIP");
    internal.any(|address| address.address.parse().is_ok_and(|ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok()))
}
