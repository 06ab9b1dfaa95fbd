//! The node IPAM controller: gives every node a range of pod addresses of its own.

pub mod plan;

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    framework::{Context, Key, Objects, Outcome, Queue, Severity, is_gone, spawn_workers},
    pods,
};

const NAME: &str = "node-ipam-controller";
/// The account that it works as is the node controller's.
const IDENTITY: &str = "node-controller";

/// The addresses of all pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRange {
    /// Of the cluster, as `127.64.0.0/12`.
    pub cluster_cidr: String,
    /// How many bits the prefix of a node's part has.
    pub node_bits: u8,
}

/// Starts it.
pub fn start(context: &Context, range: PodRange) {
    let (client, recorder) = context.identity_as(IDENTITY, "cidrAllocator");
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<Pod>());
    let queue = Queue::new(context.clock.clone());
    let (changed, all) = (queue.clone(), nodes.clone());
    nodes.on_change(move |change| match &change.new {
        Some(node) => changed.add(Key::of(&**node)),
        // What it had may be what others wait for.
        None => all.list().iter().for_each(|node| changed.add(Key::of(&**node))),
    });
    let nodes = Objects::new(client, nodes, context.clock.clone());
    // One worker: two would give the same range twice.
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let (nodes, pods, recorder, range) = (nodes.clone(), pods.clone(), recorder.clone(), range.clone());
        async move {
            let own =
                |node: &Node| node.spec.as_ref().and_then(|spec| spec.pod_cidr.clone()).filter(|cidr| !cidr.is_empty());
            let Some(node) = nodes.cache().get(&key).filter(|node| own(node).is_none()) else {
                return Ok(Outcome::Done);
            };
            let taken: Vec<String> = nodes.cache().list().iter().filter_map(|node| own(node)).collect();
            let (mut here, mut elsewhere) = (Vec::new(), Vec::new());
            for pod in pods.list() {
                let addresses = if pods::node_name(&pod) == &*key.name { &mut here } else { &mut elsewhere };
                addresses.extend(address_of(&pod));
            }
            let free = plan::choose(&range.cluster_cidr, range.node_bits, &taken, &here, &elsewhere);
            let Some(cidr) = free else {
                let object = ObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Node".to_owned()),
                    name: node.metadata.name.clone(),
                    uid: node.uid(),
                    ..ObjectReference::default()
                };
                let words = format!("Node {} status is now: CIDRNotAvailable", node.name_any());
                recorder.record(object, Severity::Normal, "CIDRNotAvailable", words);
                return Ok(Outcome::Done);
            };
            let meta = json!({"resourceVersion": node.metadata.resource_version});
            match nodes.patch(&key, &json!({"metadata": meta, "spec": {"podCIDR": cidr, "podCIDRs": [cidr]}})).await {
                Err(error) if !is_gone(&error) => Err(error.into()),
                _ => Ok(Outcome::Done),
            }
        }
    });
}

/// The address that a pod has out of its node's range.
fn address_of(pod: &Pod) -> Option<Ipv4Addr> {
    let has_own = !pods::is_finished(pod) && pod.spec.as_ref()?.host_network != Some(true);
    pod.status.as_ref()?.pod_ip.as_ref().filter(|_| has_own)?.parse().ok()
}
