//! The VolumeBinding, VolumeRestrictions, VolumeZone and NodeVolumeLimits plugins.
//!
//! A `WaitForFirstConsumer` PVC is bound once the Pod's node is selected, either to a matching PV that the node can
//! access or to one that is provisioned for that node.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use apimachinery::{quantity::Quantity as ParsedQuantity, selectors::matches_selector};
use component_helpers::{labels::node_matches, local_volumes, storage::topology_allows};
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim, Volume},
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;

use super::Rejection;
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// PV labels that restrict a volume to zones or regions.
const ZONES: [&str; 4] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// The cached storage objects.
#[derive(Debug, Default)]
pub struct Volumes {
    /// PVCs by namespace and name.
    pub claims: HashMap<(String, String), PersistentVolumeClaim>,
    /// PVs by name.
    pub volumes: HashMap<String, PersistentVolume>,
    /// StorageClasses by name.
    pub classes: HashMap<String, StorageClass>,
    /// CSINodes by node name.
    pub csi_nodes: HashMap<String, CSINode>,
    /// CSIDrivers by name.
    pub drivers: HashMap<String, CSIDriver>,
    /// CSIStorageCapacities by namespace and name.
    pub capacities: HashMap<(String, String), CSIStorageCapacity>,
    /// Assumed bindings that the PV may not reflect yet: the Pod and PVC name, by PV name.
    assumed: HashMap<String, (Arc<PodInfo>, String)>,
}

/// A volume operation that must complete before a Pod is bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Bind an existing PV to a PVC.
    Bind {
        /// The PV name.
        volume: String,
        /// The PVC name.
        claim: String,
    },
    /// Trigger provisioning by setting the PVC's selected node.
    Provision {
        /// The PVC name.
        claim: String,
    },
}

impl Volumes {
    /// Assumes the bindings in `steps`, so that their PVs are not matched to other PVCs.
    pub fn assume(&mut self, pod: &Arc<PodInfo>, steps: &[Step]) {
        for step in steps {
            if let Step::Bind { volume, claim } = step {
                self.assumed.insert(volume.clone(), (pod.clone(), claim.clone()));
            }
        }
    }

    /// Drops a Pod's assumed bindings after they completed or failed.
    pub fn forget(&mut self, uid: &str) {
        self.assumed.retain(|_, (pod, _)| pod.uid != uid);
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        self.classes.get(class_name(claim)?)
    }

    fn delays_binding(&self, claim: &PersistentVolumeClaim) -> bool {
        let mode = self.class_of(claim).and_then(|class| class.volume_binding_mode.as_deref());
        mode == Some("WaitForFirstConsumer")
    }

    /// Returns whether the CSI driver has capacity for the PVC on `node`. Always true without capacity tracking.
    fn has_capacity(&self, claim: &PersistentVolumeClaim, class: &StorageClass, node: &NodeInfo) -> bool {
        let driver = self.drivers.get(&class.provisioner);
        if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
            return true;
        }
        let required = requested(claim);
        self.capacities.values().any(|capacity| {
            let limit = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
            Some(&capacity.storage_class_name) == class.metadata.name.as_ref()
                && limit.is_some_and(|limit| parse_quantity(Some(limit)) >= required)
                && matches_selector(capacity.node_topology.as_ref(), &node.labels)
        })
    }

    fn bound_to(&self, namespace: &str, claim: &str) -> Option<&PersistentVolume> {
        self.volumes.get(volume_name(self.claim(namespace, claim).filter(|claim| is_bound(claim))?)?)
    }

    /// Returns whether all of a Pod's PVCs are bound to PVs that are in the cache.
    pub fn all_bound(&self, pod: &PodInfo) -> bool {
        claim_names(pod).iter().all(|(name, _)| self.bound_to(&pod.namespace, name).is_some())
    }

    /// Returns whether `node` can access all of a Pod's bound PVs.
    pub fn all_accessible(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let claims = claim_names(pod);
        claims
            .iter()
            .filter_map(|(name, _)| self.bound_to(&pod.namespace, name))
            .all(|volume| is_accessible(volume, node))
    }
}

fn volumes_of(pod: &PodInfo) -> &[Volume] {
    pod.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// Returns the names of a Pod's PVCs, and whether each belongs to a generic ephemeral volume.
fn claim_names(pod: &PodInfo) -> Vec<(String, bool)> {
    volumes_of(pod)
        .iter()
        .filter_map(|volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(claim), _) => Some((claim.claim_name.clone(), false)),
            (None, Some(_)) => Some((format!("{}-{}", pod.name, volume.name), true)),
            _ => None,
        })
        .collect()
}

fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotated = claim.annotations().get("volume.beta.kubernetes.io/storage-class").map(String::as_str);
    annotated.or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    volume_name(claim).is_some() && (claim.annotations().contains_key(BIND_COMPLETED) || phase == Some("Bound"))
}

/// Returns whether the provisioner removed the selected node annotation because it cannot provision there.
pub fn was_node_deselected(before: &PersistentVolumeClaim, now: &PersistentVolumeClaim) -> bool {
    let has_node = |claim: &PersistentVolumeClaim| claim.annotations().contains_key(SELECTED_NODE);
    has_node(before) && !has_node(now) && !is_bound(now)
}

/// Returns whether `pod` uses the PVC with this namespace and name.
pub fn uses(pod: &PodInfo, (namespace, name): &(String, String)) -> bool {
    pod.namespace == *namespace && claim_names(pod).iter().any(|(own, _)| own == name)
}

fn modes(claim: &PersistentVolumeClaim) -> &[String] {
    claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

/// Returns a PVC's storage request.
fn requested(claim: &PersistentVolumeClaim) -> ParsedQuantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    parse_quantity(resources.and_then(|resources| resources.requests.as_ref()?.get("storage")))
}

fn parse_quantity(quantity: Option<&Quantity>) -> ParsedQuantity {
    quantity.and_then(|quantity| quantity.0.parse().ok()).unwrap_or_else(ParsedQuantity::zero)
}

/// Returns the reason, if any, that the Pod's PVCs rule out every node.
pub fn pre_filter(pod: &PodInfo, volumes: &Volumes) -> Option<String> {
    for (name, ephemeral) in claim_names(pod) {
        let Some(claim) = volumes.claim(&pod.namespace, &name) else {
            return Some(if ephemeral {
                format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}")
            } else {
                format!("persistentvolumeclaim {name:?} not found")
            });
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Some(format!("persistentvolumeclaim {name:?} is being deleted"));
        }

        let lost = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost");
        if lost {
            let volume = volume_name(claim).unwrap_or_default();
            return Some(format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"));
        }

        if ephemeral && !claim.owner_references().iter().any(|owner| owner.uid == pod.uid) {
            let namespace = &pod.namespace;
            let pod = &pod.name;
            return Some(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
            ));
        }
    }

    let unbound = claim_names(pod).into_iter().any(|(name, _)| {
        let claim = volumes.claim(&pod.namespace, &name);
        // A pre-bound PVC counts as immediate, whatever the binding mode of its class.
        claim.is_some_and(|claim| !is_bound(claim) && (volume_name(claim).is_some() || !volumes.delays_binding(claim)))
    });
    if unbound {
        return Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
    }

    let persistent = claim_names(pod).into_iter().filter(|(_, ephemeral)| !ephemeral);
    let mut bound =
        persistent.filter_map(|(name, _)| volume_name(volumes.claim(&pod.namespace, &name)?).map(str::to_owned));
    let missing = bound.find(|volume| !volumes.volumes.contains_key(volume))?;
    Some(format!("persistentvolume {missing:?} not found"))
}

/// VolumeRestrictions: rejects a disk conflict on the node, or a `ReadWriteOncePod` PVC in use on any node.
pub fn restrictions(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    for own in volumes_of(cycle.pod).iter().filter(|volume| disk(volume).is_some()) {
        if node.pods.values().flat_map(|pod| volumes_of(pod)).any(|other| conflicts(own, other)) {
            return Err(Rejection::resolvable("node(s) had no available disk"));
        }
    }

    let single_pod_claims: BTreeSet<String> = claim_names(cycle.pod)
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| {
            let claim = cycle.cache.volumes.claim(&cycle.pod.namespace, name);
            claim.is_some_and(|claim| modes(claim).iter().any(|mode| mode == "ReadWriteOncePod"))
        })
        .collect();
    if single_pod_claims.is_empty() {
        return Ok(());
    }

    let others = cycle.nodes.iter().flat_map(|node| node.pods.values());
    let in_use = others
        .filter(|other| other.namespace == cycle.pod.namespace && other.uid != cycle.pod.uid)
        .any(|other| claim_names(other).iter().any(|(name, _)| single_pod_claims.contains(name)));
    if in_use {
        let reason = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
                   another pod";
        return Err(Rejection::resolvable(reason));
    }
    Ok(())
}

/// Returns whether the Pod has a PVC or an inline disk. The filters accept every node for other Pods.
pub fn uses_storage(pod: &PodInfo) -> bool {
    !claim_names(pod).is_empty() || volumes_of(pod).iter().any(|volume| disk(volume).is_some())
}

/// Returns the type, identity and read-only flag of an inline disk volume.
fn disk(volume: &Volume) -> Option<(&'static str, Vec<&str>, bool)> {
    if let Some(disk) = &volume.gce_persistent_disk {
        return Some(("gce", vec![&disk.pd_name], disk.read_only == Some(true)));
    }
    if let Some(disk) = &volume.aws_elastic_block_store {
        // An EBS volume cannot be shared even read-only.
        return Some(("aws", vec![&disk.volume_id], false));
    }
    if let Some(disk) = &volume.iscsi {
        return Some(("iscsi", vec![&disk.iqn], disk.read_only == Some(true)));
    }

    let disk = volume.rbd.as_ref()?;
    let pool = disk.pool.as_deref().unwrap_or("rbd");
    Some(("rbd", vec![pool, &disk.image], disk.read_only == Some(true)))
}

/// Returns whether two volumes refer to the same disk and cannot share it on one node.
fn conflicts(one: &Volume, other: &Volume) -> bool {
    let monitors = |volume: &Volume| volume.rbd.as_ref().map(|disk| disk.monitors.clone()).unwrap_or_default();
    let shared = || monitors(one).iter().any(|monitor| monitors(other).contains(monitor));
    match (disk(one), disk(other)) {
        (Some((kind, id, read_only)), Some((other_kind, other_id, other_read_only))) => {
            (kind, id) == (other_kind, other_id) && !(read_only && other_read_only) && (kind != "rbd" || shared())
        }
        _ => false,
    }
}

/// VolumeBinding: rejects nodes that cannot access the bound PVs or satisfy the unbound PVCs.
pub fn binding(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    plan(cycle, node).map(drop)
}

/// Returns the steps that make the Pod's volumes usable on `node`.
///
/// # Errors
/// Returns the rejection if they cannot be used there.
pub fn plan(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Vec<Step>, Rejection> {
    let volumes = &cycle.cache.volumes;
    let mut steps = Vec::new();
    let mut chosen: BTreeSet<&str> = BTreeSet::new();
    let mut reasons = Vec::new();
    let claims = claim_names(cycle.pod).into_iter();
    let mut claims: Vec<_> =
        claims.filter_map(|(name, _)| Some((volumes.claim(&cycle.pod.namespace, &name)?, name))).collect();

    // Match the smallest requests first, so that each PVC gets the smallest sufficient PV.
    claims.sort_by_cached_key(|(claim, _)| requested(claim));

    for (claim, name) in claims {
        if is_bound(claim) {
            let Some(volume) = volume_name(claim).and_then(|volume| volumes.volumes.get(volume)) else {
                let reason = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
                return Err(Rejection::unresolvable(reason));
            };
            if !is_accessible(volume, node) {
                reasons.push("node(s) didn't match PersistentVolume's node affinity");
            }
            continue;
        }

        let selected = claim.annotations().get(SELECTED_NODE);
        let found = if selected.is_none() { find_matching_volume(volumes, claim, node, &chosen) } else { None };
        if let Some(volume) = found {
            chosen.insert(volume);
            steps.push(Step::Bind { volume: volume.to_owned(), claim: name });
            continue;
        }

        let elsewhere = selected.is_some_and(|selected| *selected != node.name);
        match volumes.class_of(claim).filter(|class| !elsewhere && can_provision(class, node)) {
            None => reasons.push("node(s) didn't find available persistent volumes to bind"),
            Some(class) if !volumes.has_capacity(claim, class, node) => {
                reasons.push("node(s) did not have enough free storage");
            }
            Some(_) => steps.push(Step::Provision { claim: name }),
        }
    }

    if reasons.is_empty() {
        return Ok(steps);
    }
    reasons.sort_unstable();
    reasons.dedup();
    let reasons = reasons.into_iter().map(str::to_owned).collect();
    Err(Rejection { reasons, unresolvable: true, is_failure: false })
}

fn is_accessible(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|selector| node_matches(selector, &node.name, &node.labels))
}

/// Returns the smallest matching PV for a PVC on `node`. A PV that is pre-bound to the PVC takes precedence.
fn find_matching_volume<'v>(
    volumes: &'v Volumes,
    claim: &PersistentVolumeClaim,
    node: &NodeInfo,
    chosen: &BTreeSet<&str>,
) -> Option<&'v str> {
    let spec = claim.spec.as_ref()?;
    let attributes_class = spec.volume_attributes_class_name.as_deref().unwrap_or_default();
    let required = requested(claim);
    let capacity = |volume: &PersistentVolume| {
        let spec = volume.spec.as_ref();
        parse_quantity(spec.and_then(|spec| spec.capacity.as_ref()).and_then(|capacity| capacity.get("storage")))
    };

    let is_prebound = |volume: &PersistentVolume| {
        let Some(reference) = &volume.spec.as_ref()?.claim_ref else {
            let (pod, name) = volumes.assumed.get(volume.metadata.name.as_ref()?)?;
            return Some(*name == claim.name_any() && claim.metadata.namespace.as_ref() == Some(&pod.namespace));
        };
        let same = reference.name.as_deref() == Some(&claim.name_any())
            && reference.namespace.as_deref() == claim.metadata.namespace.as_deref()
            && reference.uid.as_ref().is_none_or(|uid| claim.metadata.uid.as_ref() == Some(uid));
        Some(same)
    };

    let fits = |volume: &&PersistentVolume| {
        let Some(pv) = volume.spec.as_ref() else { return false };
        let pv_modes = pv.access_modes.as_deref().unwrap_or_default();
        is_prebound(volume) != Some(false)
            && !chosen.contains(volume.metadata.name.as_deref().unwrap_or_default())
            && volume.metadata.deletion_timestamp.is_none()
            && pv.storage_class_name.as_deref().unwrap_or_default() == class_name(claim).unwrap_or_default()
            && pv.volume_attributes_class_name.as_deref().unwrap_or_default() == attributes_class
            && pv.volume_mode.as_deref().unwrap_or("Filesystem") == spec.volume_mode.as_deref().unwrap_or("Filesystem")
            && modes(claim).iter().all(|mode| pv_modes.contains(mode))
            && spec.selector.as_ref().is_none_or(|selector| matches_selector(Some(selector), volume.labels()))
            && capacity(volume) >= required
            && is_accessible(volume, node)
    };
    let candidates = volumes.volumes.values().filter(fits);
    let best = candidates.min_by(|one, other| {
        (is_prebound(other) == Some(true))
            .cmp(&(is_prebound(one) == Some(true)))
            .then_with(|| capacity(one).cmp(&capacity(other)))
            .then_with(|| one.metadata.name.cmp(&other.metadata.name))
    })?;
    best.metadata.name.as_deref()
}

fn can_provision(class: &StorageClass, node: &NodeInfo) -> bool {
    class.provisioner != NO_PROVISIONER
        && (class.provisioner != local_volumes::PROVISIONER || node.provisions_volumes)
        && topology_allows(class, &node.labels)
}

/// VolumeZone: rejects nodes outside the zones of the Pod's PVs. A node without zone labels always passes.
pub fn zones(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    let claims = claim_names(cycle.pod);
    if claims.is_empty() || !ZONES.iter().any(|key| node.labels.contains_key(*key)) {
        return Ok(());
    }

    let volumes = &cycle.cache.volumes;
    let bound = claims.iter().filter_map(|(name, _)| volumes.claim(&cycle.pod.namespace, name));
    for volume in bound.filter_map(|claim| volumes.volumes.get(volume_name(claim)?)) {
        for (key, required) in volume.labels().iter().filter(|(key, _)| ZONES.contains(&key.as_str())) {
            // Multiple zones are separated by `__`.
            let ga_key = key.replace("failure-domain.beta.kubernetes.io", "topology.kubernetes.io");
            let node_zone = node.labels.get(key).or_else(|| node.labels.get(&ga_key));
            if !node_zone.is_some_and(|node_zone| required.split("__").any(|zone| zone == node_zone)) {
                return Err(Rejection::unresolvable("node(s) had no available volume zone"));
            }
        }
    }

    Ok(())
}

/// NodeVolumeLimits: rejects nodes on which the Pod would exceed a CSI driver's volume limit.
pub fn limits(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    let volumes = &cycle.cache.volumes;
    let Some(csi) = volumes.csi_nodes.get(&node.name).filter(|_| !claim_names(cycle.pod).is_empty()) else {
        return Ok(());
    };
    let used_by = |pod: &PodInfo| -> Vec<(String, String)> {
        claim_names(pod)
            .iter()
            .filter_map(|(name, _)| volumes.claim(&pod.namespace, name))
            .filter_map(|claim| match volume_name(claim) {
                Some(volume) => {
                    let source = volumes.volumes.get(volume)?.spec.as_ref()?.csi.as_ref()?;
                    Some((source.driver.clone(), source.volume_handle.clone()))
                }
                // A volume that has yet to be provisioned also counts.
                None => Some((
                    volumes.class_of(claim)?.provisioner.clone(),
                    format!("{}/{}", pod.namespace, claim.name_any()),
                )),
            })
            .collect()
    };
    let required = used_by(cycle.pod);
    if required.is_empty() {
        return Ok(());
    }

    let present: BTreeSet<(String, String)> = node.pods.values().flat_map(|pod| used_by(pod)).collect();
    for driver in csi.spec.drivers.iter() {
        let Some(limit) = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count) else { continue };
        let count_for_driver =
            |list: &mut dyn Iterator<Item = &(String, String)>| list.filter(|(name, _)| *name == driver.name).count();
        let new = count_for_driver(&mut required.iter().filter(|volume| !present.contains(*volume)));
        let all = i64::try_from(count_for_driver(&mut present.iter()) + new).unwrap_or(i64::MAX);
        if new > 0 && all > i64::from(limit) {
            return Err(Rejection::resolvable("node(s) exceed max volume count"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::cache::Cache;

    fn cluster(mode: &str, volumes: &[Value]) -> Cache {
        let mut cache = Cache::default();
        for name in ["a", "b"] {
            let labels = json!({"kubernetes.io/hostname": name});
            cache.set_node(&from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap());
        }

        let class = json!({"metadata": {"name": "k"}, "provisioner": NO_PROVISIONER, "volumeBindingMode": mode});
        cache.volumes.classes.insert("k".into(), from_value(class).unwrap());
        let claim = json!({"metadata": {"name": "c", "namespace": "n"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "storageClassName": "k", "resources": {"requests": {"storage": "1Gi"}}}});
        cache.volumes.claims.insert(("n".into(), "c".into()), from_value(claim).unwrap());
        for volume in volumes {
            let volume: PersistentVolume = from_value(volume.clone()).unwrap();
            cache.volumes.volumes.insert(volume.name_any(), volume);
        }
        cache
    }

    fn volume(name: &str, size: &str, host: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "k",
            "capacity": {"storage": size}, "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions":
                [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]}}}})
    }

    fn pod() -> PodInfo {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "p"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}});
        PodInfo::new(Arc::new(from_value(pod).unwrap()))
    }

    #[test]
    fn delayed_binding_selects_smallest_sufficient_pv() {
        let cache = cluster(
            "WaitForFirstConsumer",
            &[volume("big", "9Gi", "b"), volume("fit", "2Gi", "b"), volume("small", "1Mi", "b")],
        );
        let pod = pod();
        assert_eq!(pre_filter(&pod, &cache.volumes), None);
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let plan_on = |name: &str| plan(&cycle, cache.node(name).unwrap());
        assert_eq!(plan_on("b"), Ok(vec![Step::Bind { volume: "fit".into(), claim: "c".into() }]));
        assert_eq!(plan_on("a").unwrap_err().reasons, ["node(s) didn't find available persistent volumes to bind"]);
    }

    #[test]
    fn delayed_binding_selects_a_pv_of_the_requested_attributes_class() {
        let mut gold = volume("gold", "9Gi", "b");
        gold["spec"]["volumeAttributesClassName"] = json!("gold");
        let mut cache = cluster("WaitForFirstConsumer", &[gold, volume("plain", "1Gi", "b")]);
        let claim = cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap();
        claim.spec.as_mut().unwrap().volume_attributes_class_name = Some("gold".into());

        let pod = pod();
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let steps = plan(&cycle, cache.node("b").unwrap());
        assert_eq!(steps, Ok(vec![Step::Bind { volume: "gold".into(), claim: "c".into() }]));
    }

    #[test]
    fn pre_filter_rejects_unbound_immediate_and_missing_pvc() {
        let mut cache = cluster("Immediate", &[]);
        let pod = pod();
        let reason = pre_filter(&pod, &cache.volumes);
        assert_eq!(reason.as_deref(), Some("pod has unbound immediate PersistentVolumeClaims"));
        cache.volumes.claims.clear();
        assert_eq!(pre_filter(&pod, &cache.volumes).as_deref(), Some("persistentvolumeclaim \"c\" not found"));
    }

    #[test]
    fn bound_pv_node_affinity_restricts_nodes() {
        let mut cache = cluster("Immediate", &[volume("v", "1Gi", "b")]);
        let claim = cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap();
        claim.spec.as_mut().unwrap().volume_name = Some("v".into());
        claim.annotations_mut().insert(BIND_COMPLETED.into(), "yes".into());
        let pod = pod();
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        assert_eq!(plan(&cycle, cache.node("b").unwrap()), Ok(Vec::new()));
        let rejection = plan(&cycle, cache.node("a").unwrap()).unwrap_err();
        assert_eq!(rejection.reasons, ["node(s) didn't match PersistentVolume's node affinity"]);
        cache.volumes.volumes.clear();
        assert_eq!(pre_filter(&pod, &cache.volumes).as_deref(), Some("persistentvolume \"v\" not found"));
    }

    #[test]
    fn volume_zone_applies_only_to_nodes_with_zone_labels() {
        let mut cache = cluster("Immediate", &[volume("v", "1Gi", "b")]);
        cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap().spec.as_mut().unwrap().volume_name =
            Some("v".into());
        let labels = cache.volumes.volumes.get_mut("v").unwrap().labels_mut();
        labels.insert("failure-domain.beta.kubernetes.io/zone".into(), "z1__z2".into());

        let pod = pod();
        let mut allows = |labels: Value| {
            cache.set_node(&from_value(json!({"metadata": {"name": "a", "labels": labels}})).unwrap());
            zones(&Cycle::new(&pod, &cache, cache.nodes().collect()), cache.node("a").unwrap()).is_ok()
        };
        assert!(allows(json!({})) && allows(json!({"topology.kubernetes.io/zone": "z2"})));
        assert!(!allows(json!({"topology.kubernetes.io/zone": "z3"})));
    }

    #[test]
    fn provisioning_requires_csi_storage_capacity() {
        let mut cache = cluster("WaitForFirstConsumer", &[]);
        cache.volumes.classes.get_mut("k").unwrap().provisioner = "d.test".into();
        let driver = json!({"metadata": {"name": "d.test"}, "spec": {"storageCapacity": true}});
        cache.volumes.drivers.insert("d.test".into(), from_value(driver).unwrap());
        for (name, size) in [("a", "1Mi"), ("b", "5Gi")] {
            let topology = json!({"matchLabels": {"kubernetes.io/hostname": name}});
            let capacity = json!({"metadata": {"name": name}, "storageClassName": "k", "capacity": size, "nodeTopology": topology});
            cache.volumes.capacities.insert(("n".into(), name.into()), from_value(capacity).unwrap());
        }

        let pod = pod();
        let plan_on = |cache: &Cache, name: &str| {
            let cycle = Cycle::new(&pod, cache, cache.nodes().collect());
            plan(&cycle, cache.node(name).unwrap()).map_err(|rejection| rejection.reasons)
        };
        assert_eq!(plan_on(&cache, "a"), Err(vec!["node(s) did not have enough free storage".to_owned()]));
        assert_eq!(plan_on(&cache, "b"), Ok(vec![Step::Provision { claim: "c".into() }]));

        let claim = cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap();
        let free = claim.clone();
        claim.annotations_mut().insert(SELECTED_NODE.into(), "a".into());
        assert!(was_node_deselected(claim, &free) && !was_node_deselected(&free, claim));
        let elsewhere = vec!["node(s) didn't find available persistent volumes to bind".to_owned()];
        assert_eq!(plan_on(&cache, "b"), Err(elsewhere), "the PVC is being provisioned for another node");
    }

    #[test]
    fn local_volumes_are_provisioned_only_on_annotated_nodes() {
        let mut cache = cluster("WaitForFirstConsumer", &[]);
        cache.volumes.classes.get_mut("k").unwrap().provisioner = local_volumes::PROVISIONER.into();
        let node = |annotations: Value| {
            from_value(json!({"metadata": {"name": "b", "annotations": annotations, "labels": {"kubernetes.io/hostname": "b"}}}))
                .unwrap()
        };
        assert!(
            cache.set_node(&node(json!({local_volumes::DIRECTORY: "/volumes"}))),
            "the annotation triggers a requeue"
        );

        let pod = pod();
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        assert_eq!(plan(&cycle, cache.node("b").unwrap()), Ok(vec![Step::Provision { claim: "c".into() }]));
        assert!(plan(&cycle, cache.node("a").unwrap()).is_err());
    }

    #[test]
    fn writable_disk_cannot_be_shared_on_a_node() {
        let with = |name: &str, read_only: bool| {
            let disk = json!({"name": "v", "gcePersistentDisk": {"pdName": "d", "readOnly": read_only}});
            let pod = json!({"metadata": {"name": name, "uid": name}, "spec": {"containers": [], "volumes": [disk]}});
            PodInfo::new(Arc::new(from_value(pod).unwrap()))
        };
        let mut cache = cluster("Immediate", &[]);
        cache.add_pod("a", Arc::new(with("x", true)));
        let allows = |pod: &PodInfo, node: &str| {
            restrictions(&Cycle::new(pod, &cache, cache.nodes().collect()), cache.node(node).unwrap()).is_ok()
        };
        assert!(allows(&with("y", true), "a") && !allows(&with("y", false), "a") && allows(&with("y", false), "b"));
    }
}
