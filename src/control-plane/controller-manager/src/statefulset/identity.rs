//! The stable identity that a StatefulSet's Pod derives from its ordinal: name, labels and PVCs.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume},
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::Resource;

use crate::{framework::controller_ref, pods};

/// The label that holds the Pod's name.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The label that holds the Pod's ordinal.
pub const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// The label that holds the name of the Pod's ControllerRevision.
pub const REVISION: &str = "controller-revision-hash";
/// The annotation of a PVC that a StatefulSet has used under `whenScaled: Delete`. Its value is `SET-UID/PVC-UID`, so
/// it does not apply to a copy or a restored backup of the PVC.
pub const DELETE_WHEN_SCALED: &str = "coracle.dev/delete-when-scaled";

/// Returns the StatefulSet's name, or an empty string.
pub fn name(set: &StatefulSet) -> &str {
    set.metadata.name.as_deref().unwrap_or_default()
}

/// Returns `spec.replicas`, which defaults to 1.
pub fn replicas(set: &StatefulSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Returns the ordinals of the desired replicas.
pub fn ordinals(set: &StatefulSet) -> std::ops::Range<i32> {
    let start = set.spec.as_ref().and_then(|spec| spec.ordinals.as_ref()?.start).unwrap_or_default();
    start..start.saturating_add(replicas(set))
}

/// Returns a Pod's ordinal if its name is `<set name>-<ordinal>`.
pub fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let (parent, number) = pod.metadata.name.as_deref()?.rsplit_once('-')?;
    (parent == name(set)).then(|| number.parse().ok().filter(|number| *number >= 0))?
}

/// Returns the name of the revision that a Pod was created from.
pub fn revision(pod: &Pod) -> &str {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION)).map_or("", String::as_str)
}

/// Returns the name of the Pod with this ordinal.
pub fn pod_name(set: &StatefulSet, ordinal: i32) -> String {
    format!("{}-{ordinal}", name(set))
}

/// Returns the identity labels of the Pod with this ordinal.
pub fn labels(set: &StatefulSet, ordinal: i32) -> BTreeMap<String, String> {
    BTreeMap::from([(POD_NAME.to_owned(), pod_name(set, ordinal)), (POD_INDEX.to_owned(), ordinal.to_string())])
}

/// Returns whether a Pod has the identity labels for `ordinal`.
pub fn is_labelled(set: &StatefulSet, pod: &Pod, ordinal: i32) -> bool {
    let current = pod.metadata.labels.as_ref();
    labels(set, ordinal).iter().all(|(key, value)| current.and_then(|current| current.get(key)) == Some(value))
}

/// Builds the Pod with this ordinal from `template`.
pub fn pod(set: &StatefulSet, template: &PodTemplateSpec, revision: &str, ordinal: i32) -> Pod {
    let mut pod = pods::from_template(template, name(set), controller_ref(set));
    pod.metadata.name = Some(pod_name(set, ordinal));
    pod.metadata.namespace.clone_from(&set.metadata.namespace);
    let pod_labels = pod.metadata.labels.get_or_insert_default();
    pod_labels.extend(labels(set, ordinal));
    pod_labels.insert(REVISION.to_owned(), revision.to_owned());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(pod_name(set, ordinal));
    spec.subdomain = set.spec.as_ref().and_then(|spec| spec.service_name.clone()).filter(|name| !name.is_empty());
    let claims = claims(set, ordinal);
    let claimed = |name: &str| claims.iter().any(|(volume, _)| volume == name);

    let mut volumes: Vec<Volume> = claims
        .iter()
        .map(|(volume, claim)| Volume {
            name: volume.clone(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim.metadata.name.clone().unwrap_or_default(),
                read_only: None,
            }),
            ..Volume::default()
        })
        .collect();
    volumes.extend(spec.volumes.take().into_iter().flatten().filter(|volume| !claimed(&volume.name)));
    spec.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
    pod
}

/// Builds the PVCs of an ordinal, each paired with its volume name.
pub fn claims(set: &StatefulSet, ordinal: i32) -> Vec<(String, PersistentVolumeClaim)> {
    let Some(spec) = &set.spec else { return Vec::new() };
    let claim = |template: &PersistentVolumeClaim| {
        let volume = template.metadata.name.clone().unwrap_or_default();
        let mut claim = template.clone();
        claim.metadata.name = Some(format!("{volume}-{}", pod_name(set, ordinal)));
        claim.metadata.namespace.clone_from(&set.metadata.namespace);
        let labels = claim.metadata.labels.get_or_insert_default();
        labels.extend(spec.selector.match_labels.clone().into_iter().flatten());
        claim.status = None;
        (volume, claim)
    };
    spec.volume_claim_templates.iter().flatten().map(claim).collect()
}

/// Returns a PVC's ordinal if its name is that of one of the StatefulSet's PVCs.
pub fn claim_ordinal(set: &StatefulSet, claim: &PersistentVolumeClaim) -> Option<i32> {
    let ordinal = claim.metadata.name.as_deref()?.rsplit_once('-')?.1.parse().ok()?;
    claims(set, ordinal).iter().any(|(_, own)| own.metadata.name == claim.metadata.name).then_some(ordinal)
}

/// Returns whether the retention policy has `whenScaled: Delete`.
pub fn deletes_when_scaled(set: &StatefulSet) -> bool {
    let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    policy.and_then(|policy| policy.when_scaled.as_deref()) == Some("Delete")
}

/// Adds or removes [`DELETE_WHEN_SCALED`], according to the retention policy.
pub fn mark(claim: &mut PersistentVolumeClaim, set: &StatefulSet) {
    if deletes_when_scaled(set) {
        let uids =
            [&set.metadata, &claim.metadata].map(|metadata| metadata.uid.as_deref().unwrap_or_default()).join("/");
        claim.metadata.annotations.get_or_insert_default().insert(DELETE_WHEN_SCALED.to_owned(), uids);
    } else if let Some(annotations) = &mut claim.metadata.annotations {
        annotations.remove(DELETE_WHEN_SCALED);
    }
}

/// Returns the UID of the StatefulSet that has [marked](mark) the PVC.
pub fn marked_by(claim: &PersistentVolumeClaim) -> Option<&str> {
    let (set_uid, claim_uid) = claim.metadata.annotations.as_ref()?.get(DELETE_WHEN_SCALED)?.split_once('/')?;
    (claim.metadata.uid.as_deref() == Some(claim_uid)).then_some(set_uid)
}

/// The owners that the retention policy gives a Pod's PVCs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimOwners {
    /// The PVCs are deleted with the StatefulSet.
    pub set: bool,
    /// The PVCs are deleted with the Pod, which is being scaled down.
    pub pod: bool,
}

/// Applies `persistentVolumeClaimRetentionPolicy` to an ordinal.
pub fn claim_owners(set: &StatefulSet, ordinal: i32) -> ClaimOwners {
    let policy = set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    let when_deleted = policy.and_then(|policy| policy.when_deleted.as_deref()) == Some("Delete");
    let condemned = deletes_when_scaled(set) && !ordinals(set).contains(&ordinal);
    ClaimOwners { set: when_deleted && !condemned, pod: condemned }
}

/// Returns a PVC's desired owner references, or `None` if they need no change.
pub fn desired_owners(
    claim: &PersistentVolumeClaim,
    set: &StatefulSet,
    pod: &Pod,
    policy: ClaimOwners,
) -> Option<Vec<OwnerReference>> {
    let current = claim.metadata.owner_references.clone().unwrap_or_default();
    let is_set_or_pod =
        |owner: &OwnerReference| [set.meta(), pod.meta()].iter().any(|meta| meta.uid.as_ref() == Some(&owner.uid));
    let mut owners: Vec<_> = current.iter().filter(|owner| !is_set_or_pod(owner)).cloned().collect();

    // A PVC with another controller must not be deleted with the StatefulSet or the Pod.
    if !owners.iter().any(|owner| owner.controller == Some(true)) {
        owners.extend(policy.set.then(|| controller_ref(set)));
        owners.extend(policy.pod.then(|| controller_ref(pod)));
    }
    (owners != current).then_some(owners)
}

/// Returns whether a PVC is still owned by an earlier Pod of the same name and so is about to be deleted.
pub fn is_stale(claim: &PersistentVolumeClaim, pod_name: &str, pod_uid: Option<&str>) -> bool {
    let owners = claim.metadata.owner_references.iter().flatten();
    let mut owners = owners.filter(|owner| owner.kind == "Pod" && owner.name == pod_name);
    owners.any(|owner| Some(owner.uid.as_str()) != pod_uid)
}
