//! The node IPAM controller. Allocates a Pod CIDR to each node.

pub mod plan;

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::ResourceExt;
use serde_json::json;

use crate::{
    framework::{CachedApi, Context, Key, Outcome, Queue, Severity, is_not_found, spawn_workers},
    pods,
};

const NAME: &str = "node-ipam-controller";
/// This controller runs under the node controller's ServiceAccount.
const SERVICE_ACCOUNT: &str = "node-controller";

/// The cluster CIDR and the size of the Pod CIDRs allocated from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRange {
    /// The CIDR of all Pod IPs, such as `127.64.0.0/12`.
    pub cluster_cidr: String,
    /// The prefix length of each node's Pod CIDR.
    pub node_bits: u8,
}

/// Starts the node IPAM controller.
pub fn start(context: &Context, range: PodRange) {
    let (client, recorder) = context.client_and_recorder_as(SERVICE_ACCOUNT, "cidrAllocator");
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<Pod>());
    let queue = Queue::new(context.clock.clone());
    let (node_queue, node_cache) = (queue.clone(), nodes.clone());
    nodes.on_change(move |change| match &change.new {
        Some(node) => node_queue.add(Key::of(&**node)),
        // A deleted node frees a CIDR that other nodes may be waiting for.
        None => node_cache.list().iter().for_each(|node| node_queue.add(Key::of(&**node))),
    });
    let nodes = CachedApi::new(client, nodes, context.clock.clone());

    // Use a single worker, because two could allocate the same CIDR.
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let (nodes, pods, recorder, range) = (nodes.clone(), pods.clone(), recorder.clone(), range.clone());
        async move {
            let pod_cidr_of =
                |node: &Node| node.spec.as_ref().and_then(|spec| spec.pod_cidr.clone()).filter(|cidr| !cidr.is_empty());
            let Some(node) = nodes.cache().get(&key).filter(|node| pod_cidr_of(node).is_none()) else {
                return Ok(Outcome::Done);
            };
            let taken: Vec<String> = nodes.cache().list().iter().filter_map(|node| pod_cidr_of(node)).collect();
            let (mut local_ips, mut remote_ips) = (Vec::new(), Vec::new());
            for pod in pods.list() {
                let addresses = if pods::node_name(&pod) == &*key.name { &mut local_ips } else { &mut remote_ips };
                addresses.extend(pod_ip(&pod));
            }

            let free = plan::choose(&range.cluster_cidr, range.node_bits, &taken, &local_ips, &remote_ips);
            let Some(cidr) = free else {
                let object = ObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Node".to_owned()),
                    name: node.metadata.name.clone(),
                    uid: node.uid(),
                    ..ObjectReference::default()
                };
                let message = format!("Node {} status is now: CIDRNotAvailable", node.name_any());
                recorder.record(object, Severity::Normal, "CIDRNotAvailable", message);
                return Ok(Outcome::Done);
            };

            let meta = json!({"resourceVersion": node.metadata.resource_version});
            match nodes.patch(&key, &json!({"metadata": meta, "spec": {"podCIDR": cidr, "podCIDRs": [cidr]}})).await {
                Err(error) if !is_not_found(&error) => Err(error.into()),
                _ => Ok(Outcome::Done),
            }
        }
    });
}

/// Returns the Pod's IP if it occupies one in its node's Pod CIDR.
fn pod_ip(pod: &Pod) -> Option<Ipv4Addr> {
    let uses_pod_network = !pods::is_finished(pod) && pod.spec.as_ref()?.host_network != Some(true);
    pod.status.as_ref()?.pod_ip.as_ref().filter(|_| uses_pod_network)?.parse().ok()
}
