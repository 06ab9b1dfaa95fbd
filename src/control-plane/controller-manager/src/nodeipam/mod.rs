//! The node IPAM controller. Assigns each node its first block of Pod IPs per IP family, and further IPv4 blocks as Pods
//! are bound to it.
//!
//! The Nodes are the only record of the assignments, so deleting a Node frees its blocks. No block is assigned twice: a
//! single worker assigns them, the writes of an earlier leader are fenced before this one lists the Nodes, and a write
//! with an unknown outcome keeps its blocks reserved.

mod plan;
mod reservations;

use std::{net::IpAddr, sync::Arc, time::Duration};

use cluster_network::{DualStack, blocks};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;

use self::reservations::Reservations;
use crate::{
    endpoints,
    framework::{
        CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, Severity, SyncError, ignore_not_found,
        spawn_workers,
    },
    nodelifecycle::{BY_NODE, index_by_node},
    pods,
};

const NAME: &str = "node-ipam-controller";
/// This controller runs under the node controller's ServiceAccount.
const SERVICE_ACCOUNT: &str = "node-controller";
/// See [`Queue::cool_down`].
const COOLDOWN_PER_POD: Duration = Duration::from_micros(10);
/// Index of Pods by the first address of each block in which they have an IP.
const BY_BLOCK: &str = "block";

/// The cluster's Pod CIDRs and the way they are divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodRange {
    /// The CIDRs of all Pod IPs.
    pub cidrs: DualStack,
    /// The prefix length of an IPv4 block.
    pub node_mask: u8,
    /// Whether a node gets further IPv4 blocks as it fills up.
    pub on_demand: bool,
}

/// Starts the node IPAM controller.
pub fn start(context: &Context, range: PodRange) {
    let (client, recorder) = context.client_and_recorder_as(SERVICE_ACCOUNT, "cidrAllocator");
    let nodes = context.informers.of::<Node>();
    let pods = context.informers.of::<Pod>();
    index_by_node(&pods);
    index_by_block(&pods, range.node_mask);

    let queue = Queue::new(context.clock.clone());
    let node_queue = queue.clone();
    let node_cache = nodes.clone();
    nodes.on_change(move |change| match &change.new {
        Some(node) => node_queue.add(Key::of(&**node)),
        // A deleted node frees blocks that other nodes may be waiting for.
        None => node_cache.list().iter().for_each(|node| node_queue.add(Key::of(&**node))),
    });
    if range.on_demand {
        let pod_queue = queue.clone();
        pods.on_change(move |change| {
            let old = change.old.as_deref().map(pods::node_name).unwrap_or_default();
            if let Some(node) =
                change.new.as_deref().map(pods::node_name).filter(|node| *node != old && !node.is_empty())
            {
                pod_queue.add(Key::new("", node));
            }
        });
    }

    let nodes = CachedApi::new(client, nodes, context.clock.clone());
    let allocator =
        Arc::new(Allocator { range, nodes, pods, recorder, queue: queue.clone(), reservations: Mutex::default() });
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let allocator = allocator.clone();
        async move { allocator.sync(&key).await }
    });
}

struct Allocator {
    range: PodRange,
    nodes: CachedApi<Node>,
    pods: Informer<Pod>,
    recorder: Recorder,
    queue: Queue<Key>,
    reservations: Mutex<Reservations>,
}

impl Allocator {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(node) = self.nodes.cache().get(key) else { return Ok(Outcome::Done) };
        let own_pods = self.pods.by_index(BY_NODE, &key.name);
        self.queue.cool_down(key, own_pods.len(), COOLDOWN_PER_POD);

        let demand = plan::Demand {
            primary: blocks::primary(&node),
            current: blocks::all(&node),
            pods: own_pods.iter().filter(|pod| needs_ip(pod)).count(),
        };
        if demand.is_met(&self.range) {
            return Ok(Outcome::Done);
        }

        let own_ips = own_pods.iter().flat_map(|pod| pod_ips(pod)).collect();
        let taken = self.reservations.lock().taken(key, self.nodes.cache());
        let usage = plan::Usage { taken, own_ips, other_ips: used_blocks(&self.pods) };
        let plan = plan::plan(&self.range, &demand, &usage);
        if plan.is_exhausted {
            let message = format!("Node {} status is now: CIDRNotAvailable", node.name_any());
            self.recorder.record(node.object_ref(&()), Severity::Normal, "CIDRNotAvailable", message);
        }
        if plan.primary.is_empty() && plan.additional.is_empty() {
            return Ok(Outcome::Done);
        }

        self.reservations.lock().insert(&node, plan.primary.iter().chain(&plan.additional).copied());
        let mut patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}});
        if let Some(first) = plan.primary.first() {
            patch["spec"] = json!({"podCIDR": first.to_string(), "podCIDRs": strings(&plan.primary)});
        }
        if !plan.additional.is_empty() {
            let additional = [&demand.current[demand.primary.len()..], &plan.additional[..]].concat();
            patch["metadata"]["annotations"] = json!({blocks::ANNOTATION: strings(&additional).join(",")});
        }

        ignore_not_found(self.nodes.patch(key, &patch).await)?;
        Ok(Outcome::Done)
    }
}

/// Whether the Pod has or will have an IP in its node's blocks.
fn needs_ip(pod: &Pod) -> bool {
    !pods::is_finished(pod) && pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true))
}

fn pod_ips(pod: &Pod) -> impl Iterator<Item = IpAddr> {
    endpoints::plan::addresses(pod).filter(|_| needs_ip(pod)).filter_map(|ip| ip.parse().ok())
}

fn index_by_block(pods: &Informer<Pod>, ipv4_mask: u8) {
    let block_of = move |ip: IpAddr| IpNet::new(ip, if ip.is_ipv4() { ipv4_mask } else { plan::NODE_MASK_IPV6 }).ok();
    pods.add_index(BY_BLOCK, move |pod| {
        pod_ips(pod).filter_map(block_of).map(|block| block.network().to_string()).collect()
    });
}

/// Returns the first address of each block that contains a Pod's IP, without reading the Pods.
fn used_blocks(pods: &Informer<Pod>) -> Vec<IpAddr> {
    pods.index_values(BY_BLOCK).iter().filter_map(|ip| ip.parse().ok()).collect()
}

fn strings(blocks: &[IpNet]) -> Vec<String> {
    blocks.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_with_running_pods_is_listed_once() {
        let pods = Informer::new();
        index_by_block(&pods, 24);
        for (version, ip, phase) in [
            ("1", "10.0.1.5", "Running"),
            ("2", "10.0.1.6", "Running"),
            ("3", "fd00:0:0:5::2", "Running"),
            ("4", "10.0.2.5", "Running"),
            ("5", "10.0.2.5", "Succeeded"),
        ] {
            let pod = json!({
                "metadata": {"name": ip, "resourceVersion": version},
                "spec": {"containers": []},
                "status": {"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}]},
            });
            pods.observe_write(serde_json::from_value::<Pod>(pod).unwrap());
        }

        let mut blocks = used_blocks(&pods);
        blocks.sort();
        assert_eq!(blocks, ["10.0.1.0", "fd00:0:0:5::"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    }
}
