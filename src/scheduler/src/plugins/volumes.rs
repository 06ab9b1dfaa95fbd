//! `VolumeBinding`, `VolumeRestrictions`, `VolumeZone` and `NodeVolumeLimits`: a pod goes where its volumes are, or can be.
//!
//! A claim that waits for its first consumer is bound when the pod's node is decided: to a volume that fits there, or to one
//! that the provisioner makes when it is told the node.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use apimachinery::quantity::Quantity as Amount;
use component_helpers::{
    labels::{node_matches, selects},
    local_volumes,
    storage::is_allowed,
};
use k8s_openapi::{
    api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim, Volume},
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
    },
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;

use super::Refusal;
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// Labels of a volume that say in which zones it can be used.
const ZONES: [&str; 4] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// Claims, volumes and classes, as the scheduler sees them.
#[derive(Debug, Default)]
pub struct Volumes {
    /// Claims by namespace and name.
    pub claims: HashMap<(String, String), PersistentVolumeClaim>,
    /// Volumes by name.
    pub volumes: HashMap<String, PersistentVolume>,
    /// Classes by name.
    pub classes: HashMap<String, StorageClass>,
    /// What nodes say of their drivers.
    pub csi_nodes: HashMap<String, CSINode>,
    /// Drivers by name.
    pub drivers: HashMap<String, CSIDriver>,
    /// How much drivers have left, by namespace and name.
    pub capacities: HashMap<(String, String), CSIStorageCapacity>,
    /// Volumes that were decided for a claim and may not say so yet, by name: the pod, and its claim.
    decided: HashMap<String, (Arc<PodInfo>, String)>,
}

/// What has to be done before a pod can be bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// This volume is for this claim.
    Bind {
        /// The volume.
        volume: String,
        /// The claim.
        claim: String,
    },
    /// The provisioner is told the node.
    Provision {
        /// The claim.
        claim: String,
    },
}

impl Volumes {
    /// The volumes of these steps are not for other claims any more.
    pub fn decide(&mut self, pod: &Arc<PodInfo>, steps: &[Step]) {
        for step in steps {
            if let Step::Bind { volume, claim } = step {
                self.decided.insert(volume.clone(), (pod.clone(), claim.clone()));
            }
        }
    }

    /// What was decided for a pod is done, or will not be.
    pub fn forget(&mut self, uid: &str) {
        self.decided.retain(|_, (pod, _)| pod.uid != uid);
    }

    fn claim(&self, namespace: &str, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        self.classes.get(class_name(claim)?)
    }

    fn waits(&self, claim: &PersistentVolumeClaim) -> bool {
        let mode = self.class_of(claim).and_then(|class| class.volume_binding_mode.as_deref());
        mode == Some("WaitForFirstConsumer")
    }

    /// Whether the driver of `class` has room for a claim where `node` is; one that does not tell of its room has it.
    fn has_capacity(&self, claim: &PersistentVolumeClaim, class: &StorageClass, node: &NodeInfo) -> bool {
        let driver = self.drivers.get(&class.provisioner);
        if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
            return true;
        }
        let wanted = requested(claim);
        self.capacities.values().any(|capacity| {
            let most = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
            Some(&capacity.storage_class_name) == class.metadata.name.as_ref()
                && most.is_some_and(|most| amount(Some(most)) >= wanted)
                && selects(capacity.node_topology.as_ref(), &node.labels)
        })
    }

    fn bound_to(&self, namespace: &str, claim: &str) -> Option<&PersistentVolume> {
        self.volumes.get(volume_name(self.claim(namespace, claim).filter(|claim| is_bound(claim))?)?)
    }

    /// Whether all claims of a pod are bound, to volumes that are known.
    pub fn all_bound(&self, pod: &PodInfo) -> bool {
        claim_names(pod).iter().all(|(name, _)| self.bound_to(&pod.namespace, name).is_some())
    }

    /// Whether all of these can be used on `node`.
    pub fn all_reach(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let claims = claim_names(pod);
        claims.iter().filter_map(|(name, _)| self.bound_to(&pod.namespace, name)).all(|volume| reaches(volume, node))
    }
}

fn volumes_of(pod: &PodInfo) -> &[Volume] {
    pod.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// The claims that a pod names, and whether each is made for it.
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

/// Whether the provisioner gave a claim back, because it can make no volume for the node that it was told.
pub fn is_given_back(before: &PersistentVolumeClaim, now: &PersistentVolumeClaim) -> bool {
    let has_node = |claim: &PersistentVolumeClaim| claim.annotations().contains_key(SELECTED_NODE);
    has_node(before) && !has_node(now) && !is_bound(now)
}

/// Whether a pod uses the claim of that namespace and name.
pub fn uses(pod: &PodInfo, (namespace, name): &(String, String)) -> bool {
    pod.namespace == *namespace && claim_names(pod).iter().any(|(own, _)| own == name)
}

fn modes(claim: &PersistentVolumeClaim) -> &[String] {
    claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

/// How much a claim asks for.
fn requested(claim: &PersistentVolumeClaim) -> Amount {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    amount(resources.and_then(|resources| resources.requests.as_ref()?.get("storage")))
}

fn amount(quantity: Option<&Quantity>) -> Amount {
    quantity.and_then(|quantity| quantity.0.parse().ok()).unwrap_or_else(Amount::zero)
}

/// Why no node at all can take the pod.
pub fn before(pod: &PodInfo, volumes: &Volumes) -> Option<String> {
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
            let (namespace, pod) = (&pod.namespace, &pod.name);
            return Some(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
            ));
        }
    }
    let unbound = claim_names(pod).into_iter().any(|(name, _)| {
        let claim = volumes.claim(&pod.namespace, &name);
        // One that names its volume waits for the two to be bound, whatever its class says.
        claim.is_some_and(|claim| !is_bound(claim) && (volume_name(claim).is_some() || !volumes.waits(claim)))
    });
    if unbound {
        return Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
    }
    let own = claim_names(pod).into_iter().filter(|(_, ephemeral)| !ephemeral);
    let mut bound = own.filter_map(|(name, _)| volume_name(volumes.claim(&pod.namespace, &name)?).map(str::to_owned));
    let gone = bound.find(|volume| !volumes.volumes.contains_key(volume))?;
    Some(format!("persistentvolume {gone:?} not found"))
}

/// Refuses while another pod has what only one may have: on the node, or anywhere.
pub fn restrictions(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    for own in volumes_of(cycle.pod).iter().filter(|volume| disk(volume).is_some()) {
        if node.pods.values().flat_map(|pod| volumes_of(pod)).any(|other| collide(own, other)) {
            return Err(Refusal::resolvable("node(s) had no available disk"));
        }
    }
    let alone: BTreeSet<String> = claim_names(cycle.pod)
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| {
            let claim = cycle.cache.volumes.claim(&cycle.pod.namespace, name);
            claim.is_some_and(|claim| modes(claim).iter().any(|mode| mode == "ReadWriteOncePod"))
        })
        .collect();
    if alone.is_empty() {
        return Ok(());
    }
    let others = cycle.nodes.iter().flat_map(|node| node.pods.values());
    let taken = others
        .filter(|other| other.namespace == cycle.pod.namespace && other.uid != cycle.pod.uid)
        .any(|other| claim_names(other).iter().any(|(name, _)| alone.contains(name)));
    if taken {
        let why = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
                   another pod";
        return Err(Refusal::resolvable(why));
    }
    Ok(())
}

/// A disk that a volume names without a claim: what kind it is and which, and whether it is only read.
fn disk(volume: &Volume) -> Option<(&'static str, Vec<&str>, bool)> {
    if let Some(disk) = &volume.gce_persistent_disk {
        return Some(("gce", vec![&disk.pd_name], disk.read_only == Some(true)));
    }
    if let Some(disk) = &volume.aws_elastic_block_store {
        // Even one that is only read is had once.
        return Some(("aws", vec![&disk.volume_id], false));
    }
    if let Some(disk) = &volume.iscsi {
        return Some(("iscsi", vec![&disk.iqn], disk.read_only == Some(true)));
    }
    let disk = volume.rbd.as_ref()?;
    let pool = disk.pool.as_deref().unwrap_or("rbd");
    Some(("rbd", vec![pool, &disk.image], disk.read_only == Some(true)))
}

/// Whether two volumes are one disk that cannot be had twice on a node.
fn collide(one: &Volume, other: &Volume) -> bool {
    let monitors = |volume: &Volume| volume.rbd.as_ref().map(|disk| disk.monitors.clone()).unwrap_or_default();
    let shared = || monitors(one).iter().any(|monitor| monitors(other).contains(monitor));
    match (disk(one), disk(other)) {
        (Some((kind, which, read_only)), Some((other_kind, other_which, other_read_only))) => {
            (kind, which) == (other_kind, other_which) && !(read_only && other_read_only) && (kind != "rbd" || shared())
        }
        _ => false,
    }
}

/// Refuses nodes from which the pod's volumes are not reached, or where those that it waits for cannot be.
pub fn binding(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    plan(cycle, node).map(drop)
}

/// What has to be done so that the pod's volumes are usable on `node`.
///
/// # Errors
/// Why they cannot be.
pub fn plan(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Vec<Step>, Refusal> {
    let volumes = &cycle.cache.volumes;
    let mut steps = Vec::new();
    let mut taken: BTreeSet<&str> = BTreeSet::new();
    let mut reasons = Vec::new();
    let claims = claim_names(cycle.pod).into_iter();
    let mut claims: Vec<_> =
        claims.filter_map(|(name, _)| Some((volumes.claim(&cycle.pod.namespace, &name)?, name))).collect();
    // The smaller choose first, so that each gets the smallest that does.
    claims.sort_by_cached_key(|(claim, _)| requested(claim));
    for (claim, name) in claims {
        if is_bound(claim) {
            let Some(volume) = volume_name(claim).and_then(|volume| volumes.volumes.get(volume)) else {
                let why = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
                return Err(Refusal::unresolvable(why));
            };
            if !reaches(volume, node) {
                reasons.push("node(s) didn't match PersistentVolume's node affinity");
            }
            continue;
        }
        let selected = claim.annotations().get(SELECTED_NODE);
        let found = if selected.is_none() { find(volumes, claim, node, &taken) } else { None };
        if let Some(volume) = found {
            taken.insert(volume);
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
    Err(Refusal { reasons, unresolvable: true, is_failure: false })
}

fn reaches(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|selector| node_matches(selector, &node.name, &node.labels))
}

/// The smallest volume that would do for a claim on a node; one that is meant for the claim before all others.
fn find<'v>(
    volumes: &'v Volumes,
    claim: &PersistentVolumeClaim,
    node: &NodeInfo,
    taken: &BTreeSet<&str>,
) -> Option<&'v str> {
    let spec = claim.spec.as_ref()?;
    let wanted = requested(claim);
    let capacity = |volume: &PersistentVolume| {
        let spec = volume.spec.as_ref();
        amount(spec.and_then(|spec| spec.capacity.as_ref()).and_then(|capacity| capacity.get("storage")))
    };
    let meant_for = |volume: &PersistentVolume| {
        let Some(reference) = &volume.spec.as_ref()?.claim_ref else {
            let (pod, name) = volumes.decided.get(volume.metadata.name.as_ref()?)?;
            return Some(*name == claim.name_any() && claim.metadata.namespace.as_ref() == Some(&pod.namespace));
        };
        let same = reference.name.as_deref() == Some(&claim.name_any())
            && reference.namespace.as_deref() == claim.metadata.namespace.as_deref()
            && reference.uid.as_ref().is_none_or(|uid| claim.metadata.uid.as_ref() == Some(uid));
        Some(same)
    };
    let fits = |volume: &&PersistentVolume| {
        let Some(own) = volume.spec.as_ref() else { return false };
        let own_modes = own.access_modes.as_deref().unwrap_or_default();
        meant_for(volume) != Some(false)
            && !taken.contains(volume.metadata.name.as_deref().unwrap_or_default())
            && volume.metadata.deletion_timestamp.is_none()
            && own.storage_class_name.as_deref().unwrap_or_default() == class_name(claim).unwrap_or_default()
            && own.volume_mode.as_deref().unwrap_or("Filesystem") == spec.volume_mode.as_deref().unwrap_or("Filesystem")
            && modes(claim).iter().all(|mode| own_modes.contains(mode))
            && spec.selector.as_ref().is_none_or(|selector| selects(Some(selector), volume.labels()))
            && capacity(volume) >= wanted
            && reaches(volume, node)
    };
    let candidates = volumes.volumes.values().filter(fits);
    let best = candidates.min_by(|one, other| {
        (meant_for(other) == Some(true))
            .cmp(&(meant_for(one) == Some(true)))
            .then_with(|| capacity(one).cmp(&capacity(other)))
            .then_with(|| one.metadata.name.cmp(&other.metadata.name))
    })?;
    best.metadata.name.as_deref()
}

fn can_provision(class: &StorageClass, node: &NodeInfo) -> bool {
    class.provisioner != NO_PROVISIONER
        && (class.provisioner != local_volumes::PROVISIONER || node.makes_volumes)
        && is_allowed(class, &node.labels)
}

/// Refuses nodes in other zones than the pod's volumes. A node that is in none is where all are.
pub fn zones(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    if !ZONES.iter().any(|key| node.labels.contains_key(*key)) {
        return Ok(());
    }
    let volumes = &cycle.cache.volumes;
    let claims = claim_names(cycle.pod);
    let bound = claims.iter().filter_map(|(name, _)| volumes.claim(&cycle.pod.namespace, name));
    for volume in bound.filter_map(|claim| volumes.volumes.get(volume_name(claim)?)) {
        for (key, wanted) in volume.labels().iter().filter(|(key, _)| ZONES.contains(&key.as_str())) {
            // Several zones are written with two underscores between.
            let today = key.replace("failure-domain.beta.kubernetes.io", "topology.kubernetes.io");
            let here = node.labels.get(key).or_else(|| node.labels.get(&today));
            if !here.is_some_and(|here| wanted.split("__").any(|zone| zone == here)) {
                return Err(Refusal::unresolvable("node(s) had no available volume zone"));
            }
        }
    }
    Ok(())
}

/// Refuses nodes whose drivers have as many volumes as they take.
pub fn limits(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    let volumes = &cycle.cache.volumes;
    let Some(csi) = volumes.csi_nodes.get(&node.name) else { return Ok(()) };
    let used_by = |pod: &PodInfo| -> Vec<(String, String)> {
        claim_names(pod)
            .iter()
            .filter_map(|(name, _)| volumes.claim(&pod.namespace, name))
            .filter_map(|claim| match volume_name(claim) {
                Some(volume) => {
                    let source = volumes.volumes.get(volume)?.spec.as_ref()?.csi.as_ref()?;
                    Some((source.driver.clone(), source.volume_handle.clone()))
                }
                // One that is yet to be made counts as well.
                None => Some((
                    volumes.class_of(claim)?.provisioner.clone(),
                    format!("{}/{}", pod.namespace, claim.name_any()),
                )),
            })
            .collect()
    };
    let wanted = used_by(cycle.pod);
    if wanted.is_empty() {
        return Ok(());
    }
    let present: BTreeSet<(String, String)> = node.pods.values().flat_map(|pod| used_by(pod)).collect();
    for driver in csi.spec.drivers.iter() {
        let Some(most) = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count) else { continue };
        let of =
            |list: &mut dyn Iterator<Item = &(String, String)>| list.filter(|(name, _)| *name == driver.name).count();
        let new = of(&mut wanted.iter().filter(|volume| !present.contains(*volume)));
        let all = i64::try_from(of(&mut present.iter()) + new).unwrap_or(i64::MAX);
        if new > 0 && all > i64::from(most) {
            return Err(Refusal::resolvable("node(s) exceed max volume count"));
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
    fn a_claim_that_waits_takes_the_smallest_volume_that_does() {
        let cache = cluster(
            "WaitForFirstConsumer",
            &[volume("big", "9Gi", "b"), volume("fit", "2Gi", "b"), volume("small", "1Mi", "b")],
        );
        let pod = pod();
        assert_eq!(before(&pod, &cache.volumes), None);
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        let plan_on = |name: &str| plan(&cycle, cache.node(name).unwrap());
        assert_eq!(plan_on("b"), Ok(vec![Step::Bind { volume: "fit".into(), claim: "c".into() }]));
        assert_eq!(plan_on("a").unwrap_err().reasons, ["node(s) didn't find available persistent volumes to bind"]);
    }

    #[test]
    fn what_no_node_can_help_is_said_at_once() {
        let mut cache = cluster("Immediate", &[]);
        let pod = pod();
        let why = before(&pod, &cache.volumes);
        assert_eq!(why.as_deref(), Some("pod has unbound immediate PersistentVolumeClaims"));
        cache.volumes.claims.clear();
        assert_eq!(before(&pod, &cache.volumes).as_deref(), Some("persistentvolumeclaim \"c\" not found"));
    }

    #[test]
    fn a_bound_volume_decides_the_node() {
        let mut cache = cluster("Immediate", &[volume("v", "1Gi", "b")]);
        let claim = cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap();
        claim.spec.as_mut().unwrap().volume_name = Some("v".into());
        claim.annotations_mut().insert(BIND_COMPLETED.into(), "yes".into());
        let pod = pod();
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        assert_eq!(plan(&cycle, cache.node("b").unwrap()), Ok(Vec::new()));
        let refused = plan(&cycle, cache.node("a").unwrap()).unwrap_err();
        assert_eq!(refused.reasons, ["node(s) didn't match PersistentVolume's node affinity"]);
        cache.volumes.volumes.clear();
        assert_eq!(before(&pod, &cache.volumes).as_deref(), Some("persistentvolume \"v\" not found"));
    }

    #[test]
    fn a_zone_matters_only_to_nodes_that_are_in_one() {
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
    fn a_driver_that_tells_of_its_room_has_to_have_it() {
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
            plan(&cycle, cache.node(name).unwrap()).map_err(|refusal| refusal.reasons)
        };
        assert_eq!(plan_on(&cache, "a"), Err(vec!["node(s) did not have enough free storage".to_owned()]));
        assert_eq!(plan_on(&cache, "b"), Ok(vec![Step::Provision { claim: "c".into() }]));
        let claim = cache.volumes.claims.get_mut(&("n".into(), "c".into())).unwrap();
        let free = claim.clone();
        claim.annotations_mut().insert(SELECTED_NODE.into(), "a".into());
        assert!(is_given_back(claim, &free) && !is_given_back(&free, claim));
        let elsewhere = vec!["node(s) didn't find available persistent volumes to bind".to_owned()];
        assert_eq!(plan_on(&cache, "b"), Err(elsewhere), "it is being made for another node");
    }

    #[test]
    fn only_a_node_that_makes_volumes_by_itself_is_told_to() {
        let mut cache = cluster("WaitForFirstConsumer", &[]);
        cache.volumes.classes.get_mut("k").unwrap().provisioner = local_volumes::PROVISIONER.into();
        let node = |annotations: Value| {
            from_value(json!({"metadata": {"name": "b", "annotations": annotations, "labels": {"kubernetes.io/hostname": "b"}}}))
                .unwrap()
        };
        assert!(cache.set_node(&node(json!({local_volumes::FOLDER: "/volumes"}))), "pods look again");
        let pod = pod();
        let cycle = Cycle::new(&pod, &cache, cache.nodes().collect());
        assert_eq!(plan(&cycle, cache.node("b").unwrap()), Ok(vec![Step::Provision { claim: "c".into() }]));
        assert!(plan(&cycle, cache.node("a").unwrap()).is_err());
    }

    #[test]
    fn a_disk_is_had_once_on_a_node() {
        let with = |name: &str, read_only: bool| {
            let disk = json!({"name": "v", "gcePersistentDisk": {"pdName": "d", "readOnly": read_only}});
            let pod = json!({"metadata": {"name": name, "uid": name}, "spec": {"containers": [], "volumes": [disk]}});
            PodInfo::new(Arc::new(from_value(pod).unwrap()))
        };
        let mut cache = cluster("Immediate", &[]);
        cache.place("a", Arc::new(with("x", true)));
        let allows = |pod: &PodInfo, node: &str| {
            restrictions(&Cycle::new(pod, &cache, cache.nodes().collect()), cache.node(node).unwrap()).is_ok()
        };
        assert!(allows(&with("y", true), "a") && !allows(&with("y", false), "a") && allows(&with("y", false), "b"));
    }
}
