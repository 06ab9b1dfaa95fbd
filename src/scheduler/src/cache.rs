//! The scheduler cache: nodes and their Pods, updated incrementally from watch events.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use apimachinery::selectors::matches_selector;
use component_helpers::{host_ports::HostPort, labels::Labels, local_volumes, resources::Resources};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Taint},
    policy::v1::PodDisruptionBudget,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;

use crate::{
    label_groups::{GroupCounts, GroupId, LabelGroups},
    plugins::{dynamic_resources::Devices, pod_topology_spread::DefaultSelectors, volumes::Volumes},
    pod::PodInfo,
};

/// The label with a node's hostname.
pub const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The label with a node's zone.
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const TOPOLOGY_KEYS: [&str; 2] = [HOSTNAME_LABEL, ZONE_LABEL];

/// A node and the Pods assigned to it.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// The node name.
    pub name: String,
    /// The node's `metadata.labels`.
    pub labels: Labels,
    /// The hostname and zone labels, which most Pods read for hundreds of nodes.
    pub topology: [Option<String>; TOPOLOGY_KEYS.len()],
    /// The node's `status.allocatable`.
    pub allocatable: Resources,
    /// The sum of its Pods' requests.
    pub requested: Resources,
    /// The sum of its Pods' requests with the non-zero defaults used for scoring.
    pub non_zero: Resources,
    /// The node's `spec.taints`.
    pub taints: Vec<Taint>,
    /// Whether the node is cordoned.
    pub unschedulable: bool,
    /// Whether the node provisions local volumes.
    pub provisions_volumes: bool,
    /// Image sizes in bytes, by image name.
    pub images: HashMap<String, i64>,
    /// Bound and assumed Pods, by UID.
    pub pods: BTreeMap<String, Arc<PodInfo>>,
    /// The subset of `pods` with Pod affinity or anti-affinity.
    pub pods_with_affinity: BTreeMap<String, Arc<PodInfo>>,
    /// The number of `pods` with each set of labels.
    pub groups: GroupCounts,
    /// Whether the Node object exists. A Pod can be bound to a node that was deleted or not yet created.
    pub exists: bool,
}

impl NodeInfo {
    /// Returns a function that reads the label `key` of any node.
    pub fn label_reader(key: &str) -> impl Fn(&Self) -> Option<&str> {
        let index = TOPOLOGY_KEYS.iter().position(|known| *known == key);
        move |node| {
            index.map_or_else(|| node.labels.get(key), |index| node.topology[index].as_ref()).map(String::as_str)
        }
    }

    /// Returns the host ports in use on the node.
    pub fn host_ports(&self) -> impl Iterator<Item = &HostPort> {
        self.pods.values().flat_map(|pod| &pod.host_ports)
    }

    /// Adds `pod` and its requests, and returns the earlier version that it replaces.
    pub fn add(&mut self, pod: Arc<PodInfo>) -> Option<Arc<PodInfo>> {
        let replaced = self.remove(&pod.uid);
        self.requested.add(&pod.requests.real);
        self.non_zero.add(&pod.requests.non_zero);
        self.groups.add(&pod);
        if pod.has_pod_affinity() {
            self.pods_with_affinity.insert(pod.uid.clone(), pod.clone());
        }

        self.pods.insert(pod.uid.clone(), pod);
        replaced
    }

    /// Removes a Pod and its requests.
    pub fn remove(&mut self, uid: &str) -> Option<Arc<PodInfo>> {
        let pod = self.pods.remove(uid)?;
        self.requested.subtract(&pod.requests.real);
        self.non_zero.subtract(&pod.requests.non_zero);
        self.groups.remove(&pod);
        self.pods_with_affinity.remove(uid);
        Some(pod)
    }

    fn update(&mut self, node: &Node) {
        let spec = node.spec.as_ref();
        let status = node.status.as_ref();
        self.labels = node.labels().clone();
        self.topology = TOPOLOGY_KEYS.map(|key| self.labels.get(key).cloned());
        self.allocatable = Resources::from_list(status.and_then(|status| status.allocatable.as_ref()));
        self.taints = spec.and_then(|spec| spec.taints.clone()).unwrap_or_default();
        self.unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or_default();
        self.provisions_volumes = node.annotations().contains_key(local_volumes::DIRECTORY);

        self.images = status
            .and_then(|status| status.images.as_ref())
            .into_iter()
            .flatten()
            .flat_map(|image| {
                let size = image.size_bytes.unwrap_or_default();
                image.names.iter().flatten().map(move |name| (name.clone(), size))
            })
            .collect();
        self.exists = true;
    }
}

/// The cluster state that scheduling decisions are based on.
#[derive(Debug, Default)]
pub struct Cache {
    nodes: BTreeMap<String, NodeInfo>,
    node_of: HashMap<String, String>,
    namespaces: HashMap<String, Labels>,
    groups: LabelGroups,
    /// PVCs, PVs and StorageClasses.
    pub volumes: Volumes,
    /// Dynamic Resource Allocation (DRA) objects.
    pub devices: Devices,
    /// PodDisruptionBudgets by namespace and name.
    pub budgets: HashMap<(String, String), PodDisruptionBudget>,
    /// Selectors for the default topology spread constraints.
    pub default_selectors: DefaultSelectors,
    /// Preemptors and their nominated nodes, by Pod UID.
    nominated: HashMap<String, (String, Arc<PodInfo>)>,
    /// UIDs of the Pods that are being preempted.
    victims: HashSet<String>,
}

impl Cache {
    /// Returns the existing nodes in name order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> + Clone {
        self.nodes.values().filter(|node| node.exists)
    }

    /// Returns a node if its Node object exists.
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name).filter(|node| node.exists)
    }

    /// Returns the cached version of a bound or assumed Pod.
    pub fn pod(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.nodes.get(self.node_of.get(uid)?)?.pods.get(uid)
    }

    /// Returns the labels of a namespace.
    pub fn namespace(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Returns the sorted groups of the assigned and nominated Pods in `namespace` that `selector` matches.
    pub fn matching_groups(&self, namespace: &str, selector: &LabelSelector) -> Vec<GroupId> {
        let nominated = self.nominated.values().map(|(_, pod)| pod);
        let nominated =
            nominated.filter(|pod| pod.namespace == namespace && matches_selector(Some(selector), pod.labels()));

        let mut groups: Vec<_> =
            self.groups.matching(namespace, selector).chain(nominated.map(|pod| pod.group)).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Adds or updates a node. Returns whether a field that filters depend on changed.
    pub fn set_node(&mut self, node: &Node) -> bool {
        let name = node.name_any();
        let info = self.nodes.entry(name.clone()).or_insert_with(|| NodeInfo { name, ..NodeInfo::default() });
        let filter_inputs = |info: &NodeInfo| {
            let flags = (info.exists, info.unschedulable, info.provisions_volumes);
            (flags, info.labels.clone(), info.allocatable.clone(), info.taints.clone())
        };
        let before = filter_inputs(info);
        info.update(node);
        before != filter_inputs(info)
    }

    /// Removes a node. Its Pods stay accounted for in case the node is re-created.
    pub fn remove_node(&mut self, name: &str) {
        if let Some(node) = self.nodes.get_mut(name) {
            node.exists = false;
            if node.pods.is_empty() {
                self.nodes.remove(name);
            }
        }
    }

    /// Adds or updates a namespace. Returns whether its labels changed.
    pub fn set_namespace(&mut self, namespace: &Namespace) -> bool {
        let before = self.namespaces.insert(namespace.name_any(), namespace.labels().clone());
        before.as_ref() != Some(namespace.labels())
    }

    /// Drops the cached labels of a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
    }

    /// Returns the node that `pod` is nominated to.
    pub fn nominated_node(&self, pod: &PodInfo) -> Option<&str> {
        self.nominated.get(&pod.uid).map(|(node, _)| node.as_str())
    }

    /// Returns the other Pods nominated to `node` whose priority is at least that of `pod`.
    pub fn nominated_to(&self, node: &str, pod: &PodInfo) -> impl Iterator<Item = &Arc<PodInfo>> {
        let here = self.nominated.values().filter(move |(assigned, _)| assigned == node).map(|(_, other)| other);
        here.filter(move |other| other.priority >= pod.priority && other.uid != pod.uid)
    }

    /// Returns whether `pod` is a preemption victim.
    pub fn is_victim(&self, pod: &PodInfo) -> bool {
        self.victims.contains(&pod.uid) || pod.is_preempted()
    }

    /// Records `victims` as being preempted and nominates `pod` to `node`.
    pub fn record_preemption(&mut self, node: &str, pod: Arc<PodInfo>, victims: &[String]) {
        self.victims.extend(victims.iter().cloned());
        self.nominate(pod, Some(node));
    }

    /// Unmarks a victim whose deletion failed.
    pub fn unmark_victim(&mut self, uid: &str) {
        self.victims.remove(uid);
    }

    /// Sets or clears the nominated node of `pod`.
    pub fn nominate(&mut self, pod: Arc<PodInfo>, node: Option<&str>) {
        match node {
            Some(node) => drop(self.nominated.insert(pod.uid.clone(), (node.to_owned(), pod))),
            None => drop(self.nominated.remove(&pod.uid)),
        }
    }

    /// Accounts for `pod` on `node`, where it is bound or assumed to be bound soon.
    pub fn add_pod(&mut self, node: &str, pod: Arc<PodInfo>) {
        self.nominated.remove(&pod.uid);
        if self.node_of.get(&pod.uid).is_some_and(|assigned| assigned != node) {
            self.forget(&pod.uid);
        }
        self.node_of.insert(pod.uid.clone(), node.to_owned());
        self.groups.add(&pod);

        let info = self.nodes.entry(node.to_owned());
        if let Some(replaced) =
            info.or_insert_with(|| NodeInfo { name: node.to_owned(), ..NodeInfo::default() }).add(pod)
        {
            self.groups.remove(&replaced);
        }
    }

    /// Removes a Pod. Returns whether it was assigned or nominated to a node.
    pub fn forget(&mut self, uid: &str) -> bool {
        self.victims.remove(uid);
        let was_nominated = self.nominated.remove(uid).is_some();
        let Some(name) = self.node_of.remove(uid) else { return was_nominated };
        self.node_of.shrink_to(self.node_of.len() * 4);

        if let Some(node) = self.nodes.get_mut(&name) {
            node.remove(uid).inspect(|pod| self.groups.remove(pod));
            if !node.exists && node.pods.is_empty() {
                self.nodes.remove(&name);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn forgetting_pod_releases_its_requests() {
        let mut cache = Cache::default();
        let node = json!({"metadata": {"name": "a"}, "status": {"allocatable": {"cpu": "2"}}});
        assert!(cache.set_node(&from_value(node.clone()).expect("a Node")));
        assert!(!cache.set_node(&from_value(node).expect("a Node")), "an identical update is not a change");

        let pod = json!({"metadata": {"name": "x", "uid": "1"},
                         "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]}});
        let pod = Arc::new(PodInfo::new(Arc::new(from_value(pod).expect("a Pod"))));
        cache.add_pod("a", pod.clone());
        cache.add_pod("a", pod);
        assert_eq!(cache.node("a").expect("node exists").requested.get("cpu"), 500);
        assert!(cache.forget("1") && !cache.forget("1"));
        assert_eq!(cache.node("a").expect("node exists").requested.get("cpu"), 0);
    }
}
