//! The relations between nodes and objects that the Node authorizer follows.

use std::sync::Arc;

use apimachinery::selectors::matches_selector;
use auth::{Attributes, PodGraph, VolumeGraph, node::NodeGraph};
use cluster_network::Datapath;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::{
    Config,
    cacher::{Cacher, Entry},
    indexed::{Index, Indexed},
    keys,
};

/// A [`NodeGraph`] over the watch cache.
pub struct CachedNodeGraph {
    cacher: Arc<Cacher>,
    datapath: Datapath,
    ingress_nodes: Option<LabelSelector>,
    pods: Indexed<PodGraph>,
    volumes: Indexed<VolumeGraph>,
}

impl CachedNodeGraph {
    /// Indexes the current contents of `cacher`.
    pub fn new(cacher: &Arc<Cacher>, config: &Config) -> Self {
        Self {
            cacher: cacher.clone(),
            datapath: config.network.datapath(),
            ingress_nodes: config.ingress_nodes.clone(),
            pods: Indexed::new(cacher),
            volumes: Indexed::new(cacher),
        }
    }

    /// Applies changes as they happen, forever.
    pub async fn follow(&self) {
        tokio::join!(self.pods.follow(), self.volumes.follow());
    }
}

impl NodeGraph for CachedNodeGraph {
    fn is_related(&self, node: &str, attributes: &Attributes) -> bool {
        let Attributes { api_group, resource, namespace, name, .. } = attributes;
        let entry = || self.cacher.resource(api_group, resource)?.get(&keys::object(namespace, name));
        let is_referenced = || self.pods.read(|pods| pods.references(node, resource, namespace, name));
        let uses_claim = |(namespace, name): (String, String)| {
            self.pods.read(|pods| pods.references(node, "persistentvolumeclaims", &namespace, &name))
        };

        match resource.as_str() {
            "pods" | "resourceslices" => entry().is_some_and(|entry| entry.field("spec.nodeName") == node),
            "volumeattachments" => entry().is_some_and(|entry| entry.decode()["spec"]["nodeName"] == node),
            "persistentvolumes" => self.volumes.read(|volumes| volumes.claim_of(name)).is_some_and(uses_claim),
            "secrets" => {
                let claims = || self.volumes.read(|volumes| volumes.claims_using_secret(namespace, name));
                is_referenced() || claims().into_iter().any(uses_claim)
            }
            _ => is_referenced(),
        }
    }

    fn serves_ingress(&self, node: &str) -> bool {
        let Some(selector) = &self.ingress_nodes else { return true };
        let entry = self.cacher.resource("", "nodes").and_then(|nodes| nodes.get(&keys::object("", node)));
        entry.is_some_and(|entry| matches_selector(Some(selector), &entry.labels))
    }

    fn enforces_network_policy(&self) -> bool {
        let policies = self.cacher.resource("networking.k8s.io", "networkpolicies");
        self.datapath == Datapath::Kernel && policies.is_some_and(|cache| !cache.is_empty())
    }
}

impl Index for PodGraph {
    const GROUP: &str = "";
    const RESOURCES: &[&str] = &["pods"];

    fn put(&mut self, resource: &str, pod: &Entry) {
        if pod.field("spec.nodeName").is_empty() {
            self.delete(resource, pod);
        } else {
            self.insert(pod.namespace(), pod.name(), pod.encoded.stored());
        }
    }

    fn delete(&mut self, _resource: &str, pod: &Entry) {
        self.remove(pod.namespace(), pod.name());
    }
}

impl Index for VolumeGraph {
    const GROUP: &str = "";
    const RESOURCES: &[&str] = &["persistentvolumes"];

    fn put(&mut self, _resource: &str, volume: &Entry) {
        self.insert(volume.name(), volume.encoded.stored());
    }

    fn delete(&mut self, _resource: &str, volume: &Entry) {
        self.remove(volume.name());
    }
}
