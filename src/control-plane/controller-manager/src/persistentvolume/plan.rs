//! Computes the next step in binding or releasing a PVC or PV. Each step is a single write, and the next reconcile
//! repeats one that was lost.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::{quantity::Quantity, selectors::LabelSelector};
use component_helpers::local_volumes::PROVISIONED_BY;
use k8s_openapi::{
    api::{
        core::v1::{
            ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus,
            PersistentVolumeStatus,
        },
        storage::v1::StorageClass,
    },
    apimachinery::pkg::api::resource,
};
use serde_json::json;

use crate::framework::{Severity, labels_of, parse_selector};

/// The annotation on a PVC that has been bound at some point.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The PVC annotation that names the node to provision the volume for.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The beta and stable PVC annotations that name the provisioner.
pub const PROVISIONERS: [&str; 2] =
    ["volume.beta.kubernetes.io/storage-provisioner", "volume.kubernetes.io/storage-provisioner"];
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// The annotation that marks the default StorageClass.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The type, reason and message of an event to record.
pub type PlannedEvent = (Severity, &'static str, String);

/// The next write, and any event to record after it.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// No write is needed.
    Done(Option<PlannedEvent>),
    /// Update the PV.
    Volume(Box<PersistentVolume>),
    /// Update the PV's status.
    VolumeStatus(Box<PersistentVolume>, Option<PlannedEvent>),
    /// Update the PVC.
    Claim(Box<PersistentVolumeClaim>),
    /// Update the PVC's status.
    ClaimStatus(Box<PersistentVolumeClaim>, Option<PlannedEvent>),
}

/// The cluster state that a PVC's next step depends on.
pub struct ClusterView<'a> {
    /// All PVs.
    pub volumes: &'a [Arc<PersistentVolume>],
    /// All StorageClasses.
    pub classes: &'a [Arc<StorageClass>],
    /// Names of the unscheduled Pods that use the PVC.
    pub waiting: Vec<String>,
}

fn annotation<'a>(meta: &'a BTreeMap<String, String>, key: &str) -> Option<&'a str> {
    meta.get(key).map(String::as_str)
}

fn annotations<K: kube::Resource>(object: &K) -> &BTreeMap<String, String> {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    object.meta().annotations.as_ref().unwrap_or(&NONE)
}

/// Returns a PVC's StorageClass name. The beta annotation takes precedence over the field.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let own = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(annotations(claim), BETA_CLASS).or(own)
}

fn class_of_volume(volume: &PersistentVolume) -> &str {
    let own = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    annotation(annotations(volume), BETA_CLASS).or(own).unwrap_or_default()
}

pub(super) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref())
}

/// Returns whether the PV's `claimRef` refers to this PVC.
fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    claim_ref(volume).is_some_and(|reference| {
        reference.name == claim.metadata.name
            && reference.namespace == claim.metadata.namespace
            && reference.uid.as_ref().is_none_or(|uid| uid.is_empty() || Some(uid) == claim.metadata.uid.as_ref())
    })
}

fn quantity(map: Option<&BTreeMap<String, resource::Quantity>>) -> Quantity {
    map.and_then(|map| map.get("storage"))
        .and_then(|size| Quantity::from_json(&json!(size)).ok())
        .unwrap_or_else(Quantity::zero)
}

fn capacity(volume: &PersistentVolume) -> Quantity {
    quantity(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    quantity(
        claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()).and_then(|resources| resources.requests.as_ref()),
    )
}

fn phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn mode(mode: Option<&String>) -> &str {
    mode.map_or("Filesystem", String::as_str)
}

/// A reason why a PV does not satisfy a PVC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Mismatch {
    #[error("requested PV is too small")]
    Capacity,
    #[error("storageClassName does not match")]
    StorageClass,
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    #[error("incompatible volumeMode")]
    VolumeMode,
    #[error("incompatible accessMode")]
    AccessMode,
}

/// Returns every reason why the PV does not satisfy the PVC, in the order in which Kubernetes checks them.
fn mismatches(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> impl Iterator<Item = Mismatch> {
    let checks = volume.spec.as_ref().zip(claim.spec.as_ref()).map(|(volume_spec, claim_spec)| {
        let modes = volume_spec.access_modes.as_deref().unwrap_or_default();
        let offered_attributes = volume_spec.volume_attributes_class_name.as_deref().unwrap_or_default();
        let requested_attributes = claim_spec.volume_attributes_class_name.as_deref().unwrap_or_default();
        [
            (Mismatch::Capacity, capacity(volume) >= requested(claim)),
            (Mismatch::StorageClass, class_of_volume(volume) == class_of_claim(claim).unwrap_or_default()),
            (Mismatch::AttributesClass, offered_attributes == requested_attributes),
            (Mismatch::VolumeMode, mode(volume_spec.volume_mode.as_ref()) == mode(claim_spec.volume_mode.as_ref())),
            (Mismatch::AccessMode, claim_spec.access_modes.iter().flatten().all(|mode| modes.contains(mode))),
        ]
    });
    checks.into_iter().flatten().filter(|(_, is_met)| !is_met).map(|(mismatch, _)| mismatch)
}

/// Returns the PV that is pre-bound to the PVC, or else the smallest matching one. With `delayed` binding, only a
/// pre-bound PV qualifies.
fn find_best_match<'a>(
    claim: &PersistentVolumeClaim,
    view: &'a ClusterView<'_>,
    delayed: bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let spec_selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selector = spec_selector.map_or_else(LabelSelector::everything, |selector| {
        parse_selector(Some(selector)).unwrap_or_else(|_| LabelSelector::nothing())
    });

    let fits = |volume: &&Arc<PersistentVolume>| {
        // A pre-bound PV may have a different StorageClass.
        let is_tolerated = |mismatch| mismatch == Mismatch::StorageClass && is_bound_to(volume, claim);
        volume.metadata.deletion_timestamp.is_none() && mismatches(volume, claim).all(is_tolerated)
    };
    let fitting = || view.volumes.iter().filter(fits);
    if let Some(named) = fitting().find(|volume| is_bound_to(volume, claim)) {
        return Some(named);
    }
    if delayed {
        return None;
    }

    fitting()
        .filter(|volume| {
            claim_ref(volume).is_none() && phase(volume) == "Available" && selector.matches(labels_of(&***volume))
        })
        .min_by(|a, b| capacity(a).cmp(&capacity(b)).then_with(|| a.metadata.name.cmp(&b.metadata.name)))
}

/// Returns the next step for a PVC.
pub fn claim(claim: &PersistentVolumeClaim, view: &ClusterView<'_>) -> Step {
    let spec = claim.spec.clone().unwrap_or_default();
    let name = spec.volume_name.as_deref().unwrap_or_default();
    let volume = view.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name));
    if annotations(claim).contains_key(BIND_COMPLETED) {
        return match volume {
            _ if name.is_empty() => lost(
                claim,
                "ClaimLost",
                "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
            ),
            None => lost(claim, "ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
            Some(volume) if claim_ref(volume).is_none() || is_bound_to(volume, claim) => bind(claim, volume),
            Some(_) => {
                lost(claim, "ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
            }
        };
    }

    if claim.metadata.deletion_timestamp.is_some() {
        return Step::Done(None);
    }
    if name.is_empty() {
        return unbound(claim, view);
    }

    match volume {
        None => pending(claim, None),
        Some(volume) if is_bound_to(volume, claim) => bind(claim, volume),
        Some(volume) if claim_ref(volume).is_some() => pending(
            claim,
            Some((Severity::Warning, "FailedBinding", format!("volume {name:?} already bound to a different claim."))),
        ),
        Some(volume) => match mismatches(volume, claim).next() {
            None => bind(claim, volume),
            Some(cause) => {
                let message = format!("Cannot bind to requested volume {name:?}: {cause}");
                pending(claim, Some((Severity::Warning, "VolumeMismatch", message)))
            }
        },
    }
}

fn unbound(claim: &PersistentVolumeClaim, view: &ClusterView<'_>) -> Step {
    let find = |name: &str| view.classes.iter().find(|class| class.metadata.name.as_deref() == Some(name));
    let named = class_of_claim(claim);
    let class = named.and_then(find);
    let delayed = class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
    if let Some(volume) = find_best_match(claim, view, delayed) {
        return bind(claim, volume);
    }

    if named.is_none()
        && let Some(default) = default_class(view.classes)
    {
        let mut claim = claim.clone();
        claim.spec.get_or_insert_default().storage_class_name = default.metadata.name.clone();
        return Step::Claim(Box::new(claim));
    }

    let warn = |message: String| Some((Severity::Warning, "ProvisioningFailed", message));
    let event = match named.unwrap_or_default() {
        _ if delayed && !annotations(claim).contains_key(SELECTED_NODE) => Some(match view.waiting.as_slice() {
            [] => (
                Severity::Normal,
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding".to_owned(),
            ),
            [pod] => (Severity::Normal, "WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
            pods => (
                Severity::Normal,
                "WaitForPodScheduled",
                format!("waiting for pods {} to be scheduled", pods.join(",")),
            ),
        }),
        "" => Some((
            Severity::Normal,
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set".to_owned(),
        )),
        name => match class {
            None => warn(format!("storageclass.storage.k8s.io {name:?} not found")),
            Some(class) if class.provisioner.starts_with("kubernetes.io/") => {
                warn("no volume plugin matched".to_owned())
            }
            Some(class) => {
                if PROVISIONERS.iter().any(|key| annotation(annotations(claim), key) != Some(&class.provisioner)) {
                    let mut claim = claim.clone();
                    let all = claim.metadata.annotations.get_or_insert_default();
                    all.extend(PROVISIONERS.map(|key| (key.to_owned(), class.provisioner.clone())));
                    return Step::Claim(Box::new(claim));
                }

                let message = format!(
                    "Waiting for a volume to be created either by the external provisioner '{}' or manually by the system \
                     administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered.",
                    class.provisioner
                );
                Some((Severity::Normal, "ExternalProvisioning", message))
            }
        },
    };
    pending(claim, event)
}

/// Returns the newest StorageClass that is marked as the default.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<&Arc<StorageClass>> {
    let is_default = |class: &&Arc<StorageClass>| annotation(annotations(&***class), DEFAULT_CLASS) == Some("true");
    classes.iter().filter(is_default).max_by_key(|class| {
        (class.metadata.creation_timestamp.as_ref().map(|time| time.0), std::cmp::Reverse(class.metadata.name.clone()))
    })
}

fn claim_phase(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn pending(claim: &PersistentVolumeClaim, event: Option<PlannedEvent>) -> Step {
    if claim_phase(claim) == "Pending" {
        return Step::Done(event);
    }
    let status =
        PersistentVolumeClaimStatus { phase: Some("Pending".to_owned()), ..claim.status.clone().unwrap_or_default() };
    Step::ClaimStatus(Box::new(PersistentVolumeClaim { status: Some(status), ..claim.clone() }), None)
}

fn lost(claim: &PersistentVolumeClaim, reason: &'static str, message: &str) -> Step {
    if claim_phase(claim) == "Lost" {
        return Step::Done(None);
    }
    let status =
        PersistentVolumeClaimStatus { phase: Some("Lost".to_owned()), ..PersistentVolumeClaimStatus::default() };
    let claim = PersistentVolumeClaim { status: Some(status), ..claim.clone() };
    Step::ClaimStatus(Box::new(claim), Some((Severity::Warning, reason, message.to_owned())))
}

/// Returns the next step in binding a PVC to a PV. The PV is updated first, because its single `claimRef` decides
/// between competing claims.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Step {
    let reference = claim_ref(volume);
    if reference.and_then(|reference| reference.uid.as_ref()) != claim.metadata.uid.as_ref() {
        let mut bound = volume.clone();
        if !is_bound_to(volume, claim) {
            bound.metadata.annotations.get_or_insert_default().insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
        }
        bound.spec.get_or_insert_default().claim_ref =
            Some(ObjectReference { field_path: None, ..crate::framework::object_reference(claim) });
        return Step::Volume(Box::new(bound));
    }

    if phase(volume) != "Bound" {
        return volume_phase(volume, "Bound", None);
    }

    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()) == volume.metadata.name.as_ref();
    if !named || !annotations(claim).contains_key(BIND_COMPLETED) {
        let mut bound = claim.clone();
        let all = bound.metadata.annotations.get_or_insert_default();
        all.insert(BIND_COMPLETED.to_owned(), "yes".to_owned());
        if !named {
            all.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
            bound.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
        }
        return Step::Claim(Box::new(bound));
    }

    if claim_phase(claim) == "Bound" {
        return Step::Done(None);
    }

    let spec = volume.spec.clone().unwrap_or_default();
    let status = PersistentVolumeClaimStatus {
        phase: Some("Bound".to_owned()),
        access_modes: spec.access_modes,
        // Once the PVC is bound, the external-resizer maintains this field.
        current_volume_attributes_class_name: spec.volume_attributes_class_name,
        capacity: spec.capacity.map(|capacity| capacity.into_iter().filter(|(name, _)| name == "storage").collect()),
        ..claim.status.clone().unwrap_or_default()
    };
    Step::ClaimStatus(Box::new(PersistentVolumeClaim { status: Some(status), ..claim.clone() }), None)
}

fn volume_phase(volume: &PersistentVolume, phase: &str, message: Option<String>) -> Step {
    let status = PersistentVolumeStatus {
        phase: Some(phase.to_owned()),
        message,
        // The API server sets the transition time.
        last_phase_transition_time: None,
        reason: None,
    };
    Step::VolumeStatus(Box::new(PersistentVolume { status: Some(status), ..volume.clone() }), None)
}

/// Returns the next step for a PV. `claim` is the PVC with the name in its `claimRef`, whose UID may differ.
pub fn volume(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> Step {
    let to = |target: &str| {
        if phase(volume) == target { Step::Done(None) } else { volume_phase(volume, target, None) }
    };
    let Some(reference) = claim_ref(volume) else { return to("Available") };
    let Some(uid) = reference.uid.as_ref().filter(|uid| !uid.is_empty()) else { return to("Available") };
    let Some(claim) = claim.filter(|claim| claim.metadata.uid.as_ref() == Some(uid)) else {
        return released(volume);
    };
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    if named.is_empty() {
        // The PVC's own reconcile completes the binding.
        return Step::Done(None);
    }
    if Some(named) == volume.metadata.name.as_deref() {
        return to("Bound");
    }

    // The PVC is bound to another PV.
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    if annotations(volume).contains_key(PROVISIONED_BY) && policy == Some("Delete") {
        return released(volume);
    }

    let mut free = volume.clone();
    let bound_by_controller =
        free.metadata.annotations.as_mut().and_then(|all| all.remove(BOUND_BY_CONTROLLER)).is_some();
    let spec = free.spec.get_or_insert_default();
    if bound_by_controller {
        spec.claim_ref = None;
    } else if let Some(reference) = &mut spec.claim_ref {
        // A user pre-bound the PV, so keep it reserved for a PVC of that name.
        reference.uid = None;
        reference.resource_version = None;
    }
    Step::Volume(Box::new(free))
}

pub(super) fn is_released(volume: &PersistentVolume) -> bool {
    matches!(phase(volume), "Released" | "Failed")
}

/// Returns the next step for a PV whose claim has been deleted.
fn released(volume: &PersistentVolume) -> Step {
    if !is_released(volume) {
        return volume_phase(volume, "Released", None);
    }

    let spec = volume.spec.clone().unwrap_or_default();
    let provisioner = annotation(annotations(volume), PROVISIONED_BY);
    let cause = match spec.persistent_volume_reclaim_policy.as_deref() {
        // The external provisioner deletes the PV.
        Some("Delete") if spec.csi.is_some() || provisioner.is_some_and(|name| !name.starts_with("kubernetes.io/")) => {
            return Step::Done(None);
        }
        Some("Delete") => match &spec.host_path {
            Some(source) => format!("host_path deleter only supports /tmp/.+ but received provided {}", source.path),
            None => {
                let name = volume.metadata.name.as_deref().unwrap_or_default();
                format!("error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched")
            }
        },
        Some("Recycle") => "No recycler plugin found for the volume!".to_owned(),
        _ => return Step::Done(None),
    };

    if phase(volume) == "Failed" {
        return Step::Done(None);
    }

    let reason = if spec.persistent_volume_reclaim_policy.as_deref() == Some("Recycle") {
        "VolumeFailedRecycle"
    } else {
        "VolumeFailedDelete"
    };
    match volume_phase(volume, "Failed", Some(cause.clone())) {
        Step::VolumeStatus(volume, _) => Step::VolumeStatus(volume, Some((Severity::Warning, reason, cause))),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn pv(name: &str, size: &str, class: &str) -> PersistentVolume {
        serde_json::from_value(json!({"metadata": {"name": name}, "status": {"phase": "Available"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "storageClassName": class, "hostPath": {"path": "/x"},
            "persistentVolumeReclaimPolicy": "Retain"}}))
        .expect("a volume")
    }

    fn pvc(spec: Value) -> PersistentVolumeClaim {
        serde_json::from_value(
            json!({"metadata": {"name": "c", "namespace": "n", "uid": "1", "resourceVersion": "5"}, "spec": spec}),
        )
        .expect("a claim")
    }

    fn pvc_requesting(size: &str, class: Value) -> PersistentVolumeClaim {
        pvc(
            json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, "storageClassName": class}),
        )
    }

    /// Applies steps until none remain, as the controller does, and returns the reasons of the events.
    fn settle(
        claim_: &mut Option<PersistentVolumeClaim>,
        volumes: &mut Vec<Arc<PersistentVolume>>,
        classes: &[Arc<StorageClass>],
    ) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        let put = |volumes: &mut Vec<Arc<PersistentVolume>>, volume: Box<PersistentVolume>| {
            let index =
                volumes.iter().position(|object| object.metadata.name == volume.metadata.name).expect("volume exists");
            volumes[index] = Arc::new(*volume);
        };

        for _ in 0..20 {
            let mut wrote = false;
            let mut steps: Vec<Step> = volumes
                .iter()
                .map(|object| volume(object, claim_.as_ref()))
                .filter(|step| !matches!(step, Step::Done(_)))
                .take(1)
                .collect();
            if let (Some(object), true) = (&*claim_, steps.is_empty()) {
                let view = ClusterView { volumes, classes, waiting: Vec::new() };
                steps.push(claim(object, &view));
            }

            for step in steps {
                let event = match step {
                    Step::Done(event) => event,
                    Step::Volume(volume) => {
                        wrote = true;
                        put(volumes, volume);
                        None
                    }
                    Step::VolumeStatus(volume, event) => {
                        wrote = true;
                        put(volumes, volume);
                        event
                    }
                    Step::Claim(changed) => {
                        wrote = true;
                        *claim_ = Some(*changed);
                        None
                    }
                    Step::ClaimStatus(changed, event) => {
                        wrote = true;
                        *claim_ = Some(*changed);
                        event
                    }
                };
                reasons.extend(event.map(|(_, reason, _)| reason));
            }

            if !wrote {
                return reasons;
            }
        }

        panic!("binding did not converge");
    }

    #[test]
    fn claim_binds_smallest_sufficient_volume_and_releases_it() {
        let mut volumes: Vec<_> =
            [pv("big", "9Gi", "s"), pv("small", "500Mi", "s"), pv("right", "2Gi", "s"), pv("other", "1Gi", "t")]
                .map(Arc::new)
                .to_vec();
        let mut claim = Some(pvc_requesting("1Gi", json!("s")));
        assert_eq!(settle(&mut claim, &mut volumes, &[]), Vec::<&str>::new());

        let bound = json!(claim);
        assert_eq!(bound["spec"]["volumeName"], "right");
        assert_eq!(bound["metadata"]["annotations"], json!({BIND_COMPLETED: "yes", BOUND_BY_CONTROLLER: "yes"}));
        assert_eq!(
            bound["status"],
            json!({"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}})
        );

        let volume = json!(volumes[2]);
        assert_eq!((&volume["status"]["phase"], &volume["spec"]["claimRef"]["uid"]), (&json!("Bound"), &json!("1")));

        let mut deleted = None;
        settle(&mut deleted, &mut volumes, &[]);
        assert_eq!(
            volumes.iter().map(|volume| phase(volume)).collect::<Vec<_>>(),
            ["Available", "Available", "Released", "Available"]
        );
    }

    #[test]
    fn unbound_claim_reports_why_it_is_pending() {
        let class = |name: &str, provisioner: &str, mode: &str, default: &str| -> Arc<StorageClass> {
            let meta = json!({"name": name, "annotations": {DEFAULT_CLASS: default}});
            Arc::new(
                serde_json::from_value(
                    json!({"metadata": meta, "provisioner": provisioner, "volumeBindingMode": mode}),
                )
                .expect("a class"),
            )
        };
        let later = class("later", "a.test/p", "WaitForFirstConsumer", "false");
        let now = class("now", "a.test/p", "Immediate", "true");
        let cases = [
            (pvc_requesting("1Gi", json!("")), vec![], "FailedBinding"),
            (pvc_requesting("1Gi", json!("none")), vec![], "ProvisioningFailed"),
            (pvc_requesting("1Gi", json!("later")), vec![later.clone()], "WaitForFirstConsumer"),
            (pvc_requesting("1Gi", Value::Null), vec![later, now], "ExternalProvisioning"),
        ];

        for (claim, classes, reason) in cases {
            let mut claim = Some(claim);
            assert_eq!(settle(&mut claim, &mut Vec::new(), &classes), [reason]);
            assert_eq!(claim_phase(&claim.expect("a claim")), "Pending");
        }
    }

    #[test]
    fn pre_bound_volume_and_requested_volume_are_honoured() {
        let mut pre_bound = pv("meant", "1Gi", "");
        pre_bound.spec.as_mut().expect("a spec").claim_ref =
            Some(ObjectReference { name: Some("c".into()), namespace: Some("n".into()), ..Default::default() });
        let mut volumes = vec![Arc::new(pre_bound), Arc::new(pv("free", "1Gi", ""))];
        let mut claim = Some(pvc_requesting("1Gi", json!("")));
        settle(&mut claim, &mut volumes, &[]);
        assert_eq!(json!(claim)["spec"]["volumeName"], "meant");
        assert!(!annotations(&*volumes[0]).contains_key(BOUND_BY_CONTROLLER));

        let mut second = pvc_requesting("2Gi", json!(""));
        second.metadata.uid = Some("2".into());
        second.metadata.name = Some("d".into());
        second.spec.as_mut().expect("a spec").volume_name = Some("free".into());
        let view = ClusterView { volumes: &volumes, classes: &[], waiting: Vec::new() };
        let step = pending(&second, None);
        assert!(matches!(step, Step::ClaimStatus(..)));

        second.status = Some(PersistentVolumeClaimStatus { phase: Some("Pending".into()), ..Default::default() });
        let Step::Done(Some((_, reason, message))) = super::claim(&second, &view) else {
            panic!("expected a mismatch event")
        };
        assert_eq!(
            (reason, message.as_str()),
            ("VolumeMismatch", "Cannot bind to requested volume \"free\": requested PV is too small")
        );
    }

    #[test]
    fn claim_binds_a_volume_of_its_attributes_class_and_reports_that_class() {
        let mut gold = pv("gold", "9Gi", "s");
        gold.spec.get_or_insert_default().volume_attributes_class_name = Some("gold".into());
        let mut volumes = vec![Arc::new(gold), Arc::new(pv("plain", "1Gi", "s"))];
        let mut without_class = Some(pvc_requesting("2Gi", json!("s")));
        assert_eq!(settle(&mut without_class, &mut volumes, &[]), ["ProvisioningFailed"]);

        let mut claim = pvc_requesting("1Gi", json!("s"));
        claim.spec.get_or_insert_default().volume_attributes_class_name = Some("gold".into());
        let mut claim = Some(claim);
        settle(&mut claim, &mut volumes, &[]);
        assert_eq!(json!(claim)["spec"]["volumeName"], "gold");
        assert_eq!(json!(claim)["status"]["currentVolumeAttributesClassName"], "gold");
    }

    #[test]
    fn pre_bound_volume_of_another_storage_class_must_match_in_volume_mode() {
        let mut block = pv("block", "1Gi", "other");
        let spec = block.spec.get_or_insert_default();
        spec.volume_mode = Some("Block".into());
        spec.claim_ref =
            Some(ObjectReference { name: Some("c".into()), namespace: Some("n".into()), ..Default::default() });

        let mut claim = Some(pvc_requesting("1Gi", json!("")));
        assert_eq!(settle(&mut claim, &mut vec![Arc::new(block)], &[]), ["FailedBinding"]);
    }

    #[test]
    fn deleted_volume_makes_claim_lost_and_undeletable_volume_fails() {
        let mut volumes = vec![Arc::new(pv("v", "1Gi", ""))];
        let mut claim = Some(pvc_requesting("1Gi", json!("")));
        settle(&mut claim, &mut volumes, &[]);
        assert_eq!(settle(&mut claim, &mut Vec::new(), &[]), ["ClaimLost"]);
        let mut volume = PersistentVolume::clone(&volumes[0]);
        volume.spec.as_mut().expect("a spec").persistent_volume_reclaim_policy = Some("Delete".into());
        let mut volumes = vec![Arc::new(volume)];
        assert_eq!(settle(&mut None, &mut volumes, &[]), ["VolumeFailedDelete"]);
        assert_eq!(phase(&volumes[0]), "Failed");
    }
}
