//! Restores the volume of one PVC into the running cluster.
//!
//! | The PVC now | Steps |
//! |---|---|
//! | Is bound, also to another PV than in the snapshot | Its node replaces the data |
//! | Is not bound | Upload to the snapshot's node, and create a PV that is reserved for the PVC |
//! | Does not exist | The same, and create the PVC |
//!
//! The objects come after the data, because a waiting Pod starts as soon as its PVC is bound, and would get an empty volume. A
//! restore that was interrupted between two steps can be repeated.

use std::{collections::BTreeMap, time::Duration};

use api_client::Reflector;
use component_helpers::{expansion::storage_bytes, local_volumes::IMAGE_SUFFIX};
use futures::{StreamExt, future::ready};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, ObjectMeta, PostParams},
    runtime::watcher::Config,
};
use tokio::{runtime::Handle, time::timeout};
use volume_archive::{FrameReader, Outcome};

use super::{
    Volume, VolumeResult, WARNING_ANNOTATION, describe, paths_on_node,
    restore::{Mode, send},
};
use crate::{Objects, SnapshotError, SnapshotFile, contents::select};

const BIND_TIMEOUT: Duration = Duration::from_mins(1);
/// The annotations that record the state of a binding.
const BINDING_ANNOTATIONS: [&str; 3] =
    ["pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller", "volume.kubernetes.io/selected-node"];

/// The reason that a PVC could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The copy failed when the snapshot was saved.
    #[error("this snapshot has no copy of it ({0}); try an older one")]
    NoCopy(String),
    /// The PVC waits for its finalizers.
    #[error("it is being deleted; stop the Pods that use it, and repeat this command once it is gone")]
    Terminating,
    /// These Pods have the volume mounted, or are about to.
    #[error("Pods use it: {}; stop them first, for example with `coracle scale APP 0`", .0.join(", "))]
    InUse(Vec<String>),
    /// The PVC was created again in a way that cannot hold the copy.
    #[error("{0}; delete the PVC, and this command creates it as it was")]
    Incompatible(&'static str),
    /// The node is unreachable, or has rejected the data.
    #[error("{0}")]
    Node(String),
    /// A Pod has started on the volume, or had another provisioned.
    #[error("a Pod has started to use it meanwhile; stop the Pod, and repeat this command")]
    Overtaken,
    /// The controllers do not run.
    #[error("its data is restored, but it is not bound yet; see `kubectl describe pvc`")]
    NotBound,
}

/// A restore of one PVC that has passed its checks, and has not changed anything yet.
pub struct ClaimRestore {
    /// Whether the volume has data, which the restore replaces.
    pub has_data: bool,
    /// False if files changed while the snapshot was saved.
    pub is_consistent: bool,
    client: Client,
    /// The name of the PV in the snapshot.
    source: String,
    target: Volume,
    claim: PersistentVolumeClaim,
    is_claim_missing: bool,
    /// The PV to create, if the PVC has none.
    new_volume: Option<PersistentVolume>,
}

impl Objects {
    /// Returns the PVCs whose volumes are in the snapshot, by `NAMESPACE/NAME`.
    ///
    /// # Errors
    /// Fails if the unpacked snapshot is unreadable.
    pub fn claims(&self) -> Result<BTreeMap<String, (PersistentVolumeClaim, PersistentVolume)>, SnapshotError> {
        let volumes = self.list::<PersistentVolume>()?.into_iter().map(|pv| (pv.name_any(), pv));
        let mut volumes: BTreeMap<_, _> = volumes.filter(|(name, _)| self.volumes.contains_key(name)).collect();

        let claims = self.list::<PersistentVolumeClaim>()?.into_iter().filter_map(|claim| {
            let name = volume_name(&claim).filter(|name| volumes.get(*name).is_some_and(|pv| is_for(pv, &claim)))?;
            let volume = volumes.remove(name)?;
            Some((full_name(&claim), (claim, volume)))
        });
        Ok(claims.collect())
    }
}

impl ClaimRestore {
    /// Plans the restore of the PVC `NAMESPACE/NAME`.
    ///
    /// # Errors
    /// Fails if the snapshot has no copy of it, or with a [`ClaimError`].
    pub async fn plan(client: Client, objects: &Objects, name: &str) -> Result<Self, SnapshotError> {
        let (saved_claim, saved_volume) = select(objects.claims()?, name, format!("volume of PVC {name}"))?;
        let failed = |source| SnapshotError::Claim { name: name.to_owned(), source };
        let source = saved_volume.name_any();
        let is_consistent = match &objects.volumes[&source] {
            Outcome::Failed(cause) => return Err(failed(ClaimError::NoCopy(cause.clone()))),
            outcome => *outcome == Outcome::Consistent,
        };

        let claims = claims_api(&client, &saved_claim);
        let existing = claims.get_opt(&saved_claim.name_any()).await?;
        let is_claim_missing = existing.is_none();
        let mut claim = existing.unwrap_or_else(|| new_claim(saved_claim));
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(failed(ClaimError::Terminating));
        }

        let (pv_name, existing) = find_volume(&client, &claim, &source).await?;
        let is_volume_missing = existing.is_none();
        let pv = existing.map_or_else(|| new_volume(&saved_volume, &pv_name, &claim), Ok).map_err(failed)?;
        let target = check_target(&pv, &saved_volume, &claim).map_err(failed)?;
        if is_claim_missing {
            claim.spec.get_or_insert_default().volume_name = Some(pv_name);
            // This reports a missing namespace or an exhausted quota before the upload.
            claims.create(&PostParams { dry_run: true, field_manager: None }, &claim).await?;
        }

        let unreachable = |error| failed(ClaimError::Node(format!("node {}: {}", target.node, describe(&error))));
        let paths = paths_on_node(&client, &target.node).await.map_err(unreachable)?;
        let has_data = paths.iter().any(|path| target.is_at(path));
        let users = if has_data { list_users(&client, &claim).await? } else { Vec::new() };
        if !users.is_empty() {
            return Err(failed(ClaimError::InUse(users)));
        }

        let new_volume = is_volume_missing.then_some(pv);
        Ok(Self { has_data, is_consistent, client, source, target, claim, is_claim_missing, new_volume })
    }

    /// Restores the volume from the snapshot that the plan was made for. This must run on one of tokio's blocking threads.
    ///
    /// # Errors
    /// Fails with a [`ClaimError`], or if the API server rejects the PV or the PVC.
    pub fn run(self, file: &SnapshotFile) -> Result<(), SnapshotError> {
        let (_, metadata, mut content) = file.open()?;
        let index = metadata.volumes.iter().position(|name| *name == self.source);
        for _ in 0..index.ok_or(SnapshotError::Unavailable("the snapshot's file was replaced during the restore"))? {
            FrameReader::new(&mut content).finish()?;
        }

        let mode = if self.has_data { Mode::Replace } else { Mode::Create };
        match send(&self.client, &self.target, FrameReader::new(&mut content), mode)? {
            VolumeResult::Failed(cause) => Err(self.failed(ClaimError::Node(cause))),
            VolumeResult::HasData => Err(self.failed(ClaimError::Overtaken)),
            VolumeResult::Restored { .. } => Handle::current().block_on(self.bind()),
        }
    }

    /// Creates the missing objects, and waits until the PVC is bound.
    async fn bind(&self) -> Result<(), SnapshotError> {
        let claims = claims_api(&self.client, &self.claim);
        if let Some(pv) = &self.new_volume {
            Api::<PersistentVolume>::all(self.client.clone()).create(&PostParams::default(), pv).await?;
        }
        if self.is_claim_missing {
            claims.create(&PostParams::default(), &self.claim).await?;
        }

        let selector = Config::default().fields(&format!("metadata.name={}", self.claim.name_any()));
        let mut bound = Reflector::objects(claims, selector)
            .into_applied()
            .filter(|claim| ready(claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")));
        match timeout(BIND_TIMEOUT, bound.next()).await {
            Ok(Some(claim)) if volume_name(&claim) == Some(self.target.name.as_str()) => Ok(()),
            Ok(Some(_)) => Err(self.failed(ClaimError::Overtaken)),
            Ok(None) | Err(_) => Err(self.failed(ClaimError::NotBound)),
        }
    }

    fn failed(&self, source: ClaimError) -> SnapshotError {
        SnapshotError::Claim { name: full_name(&self.claim), source }
    }
}

/// Returns the name of the PV for `claim`, and that PV if it exists.
async fn find_volume(
    client: &Client,
    claim: &PersistentVolumeClaim,
    saved_name: &str,
) -> kube::Result<(String, Option<PersistentVolume>)> {
    let volumes = Api::<PersistentVolume>::all(client.clone());
    if let Some(name) = volume_name(claim) {
        return Ok((name.to_owned(), volumes.get_opt(name).await?));
    }

    // The name depends only on the cluster's state, so that a second attempt finds what the first has left.
    let mut name = saved_name.to_owned();
    let mut number = 1;
    loop {
        match volumes.get_opt(&name).await? {
            // The old PV is retained with its newer data, or is still being reclaimed.
            Some(pv) if !is_for(&pv, claim) => number += 1,
            pv => return Ok((name, pv)),
        }
        name = format!("{saved_name}-{number}");
    }
}

/// Returns the volume of `pv`, if it can hold the copy of `saved`.
fn check_target(
    pv: &PersistentVolume,
    saved: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<Volume, ClaimError> {
    if !is_for(pv, claim) {
        return Err(ClaimError::Incompatible("the PV that it names is not bound to it"));
    }
    if is_image(saved) && !is_image(pv) {
        return Err(ClaimError::Incompatible("its StorageClass no longer enforces a size"));
    }
    if is_image(pv) && capacity(pv) < capacity(saved) {
        return Err(ClaimError::Incompatible("its enforced size is smaller than in the snapshot"));
    }
    Volume::of(pv).ok_or(ClaimError::Incompatible("its PV is not a local volume"))
}

/// Returns a PV like `saved` that is reserved for `claim`.
fn new_volume(
    saved: &PersistentVolume,
    name: &str,
    claim: &PersistentVolumeClaim,
) -> Result<PersistentVolume, ClaimError> {
    let wanted = claim.spec.clone().unwrap_or_default();
    let mut spec = saved.spec.clone().unwrap_or_default();
    if wanted.storage_class_name.is_some() && wanted.storage_class_name != spec.storage_class_name {
        return Err(ClaimError::Incompatible("it has another StorageClass than in the snapshot"));
    }

    // The PVC may have been created again with other values.
    spec.access_modes = wanted.access_modes;
    let requests = wanted.resources.and_then(|resources| resources.requests);
    if storage_bytes(requests.as_ref()) > capacity(saved) {
        spec.capacity = requests;
    }

    if let Some(local) = &mut spec.local {
        let dir = local.path.rsplit_once('/').map_or("", |(dir, _)| dir);
        local.path = format!("{dir}/{name}{}", if is_image(saved) { IMAGE_SUFFIX } else { "" });
    }
    spec.claim_ref = Some(ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: claim.namespace(),
        name: Some(claim.name_any()),
        uid: claim.uid(),
        ..ObjectReference::default()
    });

    let finalizers = saved.metadata.finalizers.clone();
    let metadata = ObjectMeta { name: Some(name.to_owned()), finalizers, ..new_metadata(saved.metadata.clone()) };
    Ok(PersistentVolume { metadata, spec: Some(spec), status: None })
}

/// Returns an unbound PVC like `saved`.
fn new_claim(saved: PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut spec = saved.spec.unwrap_or_default();
    spec.volume_name = None;
    PersistentVolumeClaim { metadata: new_metadata(saved.metadata), spec: Some(spec), status: None }
}

/// Owner references are left out, because the garbage collector would delete the object if its owner no longer exists.
fn new_metadata(saved: ObjectMeta) -> ObjectMeta {
    let ObjectMeta { name, namespace, labels, mut annotations, .. } = saved;
    if let Some(annotations) = &mut annotations {
        annotations.retain(|key, _| key != WARNING_ANNOTATION && !BINDING_ANNOTATIONS.contains(&key.as_str()));
    }
    ObjectMeta { name, namespace, labels, annotations, ..ObjectMeta::default() }
}

/// Returns the names of the Pods that are on a node with the PVC, and have not terminated.
async fn list_users(client: &Client, claim: &PersistentVolumeClaim) -> kube::Result<Vec<String>> {
    let pods = Api::<Pod>::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
    let active = ListParams::default().fields("spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed");
    let name = claim.name_any();

    let is_user = |pod: &&Pod| {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref()).any(|source| source.claim_name == name)
    };
    Ok(pods.list(&active).await?.iter().filter(is_user).map(Pod::name_any).collect())
}

/// Whether `pv` is bound to `claim` or reserved for it.
fn is_for(pv: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(reference) = pv.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    reference.namespace == claim.metadata.namespace
        && reference.name == claim.metadata.name
        && (reference.uid.is_none() || reference.uid == claim.metadata.uid)
}

fn is_image(pv: &PersistentVolume) -> bool {
    pv.spec.as_ref().and_then(|spec| spec.local.as_ref()).is_some_and(|local| local.path.ends_with(IMAGE_SUFFIX))
}

fn capacity(pv: &PersistentVolume) -> i64 {
    storage_bytes(pv.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn full_name(claim: &PersistentVolumeClaim) -> String {
    format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any())
}

fn claims_api(client: &Client, claim: &PersistentVolumeClaim) -> Api<PersistentVolumeClaim> {
    Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn claim(class: &str, size: &str) -> PersistentVolumeClaim {
        let spec = json!({"storageClassName": class, "resources": {"requests": {"storage": size}}});
        from_value(json!({"metadata": {"namespace": "shop", "name": "data", "uid": "new"}, "spec": spec})).unwrap()
    }

    fn volume(path: &str, size: &str, claim_uid: &str) -> PersistentVolume {
        let spec = json!({
            "storageClassName": "local",
            "capacity": {"storage": size},
            "local": {"path": format!("/volumes/bbbbbbbb/{path}")},
            "claimRef": {"namespace": "shop", "name": "data", "uid": claim_uid},
        });
        let metadata = json!({"name": "pvc-1", "uid": "1", "annotations": {"coracle.dev/node": "node"}});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn new_volume_fits_a_claim_that_was_created_again() {
        let saved = volume("pvc-1.img", "32Mi", "old");
        for (request, expected) in [("1Mi", 32 << 20), ("64Mi", 64 << 20)] {
            let claim = claim("local", request);
            let pv = new_volume(&saved, "pvc-1-2", &claim).unwrap();

            assert_eq!((capacity(&pv), pv.uid()), (expected, None));
            assert_eq!(check_target(&pv, &saved, &claim).unwrap().name, "pvc-1-2");
            assert_eq!(pv.spec.unwrap().local.unwrap().path, "/volumes/bbbbbbbb/pvc-1-2.img");
        }
        assert!(new_volume(&saved, "pvc-1", &claim("other", "1Mi")).is_err());
    }

    #[test]
    fn volume_that_cannot_hold_the_copy_is_rejected() {
        let saved = volume("pvc-1.img", "32Mi", "old");
        let fits = |path, size, uid| check_target(&volume(path, size, uid), &saved, &claim("local", size)).is_ok();

        assert!(fits("pvc-2.img", "32Mi", "new"));
        assert!(!fits("pvc-2.img", "16Mi", "new"), "a smaller image");
        assert!(!fits("pvc-2", "32Mi", "new"), "a directory");
        assert!(!fits("pvc-2.img", "32Mi", "old"), "the volume of an earlier PVC");
    }
}
