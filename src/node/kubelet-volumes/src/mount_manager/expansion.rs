//! The node's part of volume expansion, which follows the PVC of a mounted volume.

use std::sync::Arc;

use component_helpers::expansion::{self, STORAGE, storage_bytes};
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{Api, api::PostParams};
use kubelet_base::{events::Severity, objects::Lookup, pod::PodExt, retry::OPERATION_BACKOFF};
use tokio::sync::Notify;
use tonic::Code;

use super::{Error, Mount, Source, VolumeSpec, csi_volume::CsiVolume, image};
use crate::VolumeManager;

/// The PVC annotation with which the resizer reports that nodes have nothing to do.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

struct Expander<'a> {
    manager: &'a VolumeManager,
    mount: &'a Mount,
    spec: &'a VolumeSpec,
    claims: Api<PersistentVolumeClaim>,
    /// The size in bytes that the volume has on this node, once it is known.
    bytes: Option<i64>,
}

/// Expands the volume whenever its PVC requires it, until the volume is released.
pub(super) async fn follow(manager: &VolumeManager, mount: &Mount, spec: &VolumeSpec) {
    let Some(name) = spec
        .claim
        .as_ref()
        .filter(|_| !spec.read_only && !matches!(spec.source, Source::Nfs(_) | Source::Device { .. }))
    else {
        return;
    };
    let changed = Arc::new(Notify::new());
    let notifier = changed.clone();
    let subscription = manager.claims.subscribe(spec.pod.namespace(), name, Arc::new(move || notifier.notify_one()));

    let claims = Api::namespaced(manager.node.client.clone(), spec.pod.namespace());
    let mut expander = Expander { manager, mount, spec, claims, bytes: None };
    let mut backoff = OPERATION_BACKOFF;
    while let Some(claim) = mount.released.run_until_cancelled(subscription.get()).await {
        let result = match claim {
            Lookup::Found(claim) if expander.is_needed(&claim) => Box::pin(expander.reconcile(name)).await,
            _ => Ok(()),
        };

        match result {
            Ok(()) => {
                backoff.reset();
                mount.released.run_until_cancelled(changed.notified()).await;
            }
            // Recording the error changes the PVC, so a change must not end this wait.
            Err(error) => {
                let message = format!("MountVolume.NodeExpandVolume failed for volume {:?} : {error}", spec.name);
                manager.node.recorder.pod(&spec.pod, Severity::Warning, "FileSystemResizeFailed", message);
                mount.released.run_until_cancelled(backoff.wait()).await;
            }
        }
    }
}

impl Expander<'_> {
    fn is_needed(&mut self, claim: &PersistentVolumeClaim) -> bool {
        let Some(status) = &claim.status else { return false };
        let capacity = storage_bytes(status.capacity.as_ref());
        let has_grown = capacity > *self.bytes.get_or_insert(capacity);

        // The first node to expand a shared volume completes the PVC, but the others must expand it too.
        let is_exempt = claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(NOT_REQUIRED));
        let is_shared = self.spec.has_access_mode("ReadWriteMany") && !is_exempt;
        expansion::awaits_node(status) || has_grown && is_shared
    }

    async fn reconcile(&mut self, name: &str) -> Result<(), Error> {
        // Another Pod of this node may have expanded the volume meanwhile.
        let _volume = self.mount.volume.lock().await;
        let claim = self.claims.get(name).await.map_err(Error::api("get the PVC"))?;
        if !self.is_needed(&claim) {
            return Ok(());
        }

        let volumes: Api<PersistentVolume> = Api::all(self.manager.node.client.clone());
        let volume = volumes.get(&self.spec.name).await.map_err(Error::api("get the PV"))?;
        let capacity = volume.spec.and_then(|spec| spec.capacity).unwrap_or_default();
        let Some(size) = capacity.get(STORAGE) else { return Ok(()) };
        let bytes = storage_bytes(Some(&capacity));

        if !claim.status.as_ref().is_some_and(expansion::awaits_node) {
            return match self.expand(bytes).await {
                Err(Error::NotExpandable(_)) => Ok(()),
                result => result,
            };
        }

        let claim = self.update(claim, expansion::mark_in_progress).await?;
        if let Err(error) = self.expand(bytes).await {
            let is_infeasible = matches!(error.code(), Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound));
            let message = format!("failed to expand pvc with {error}");
            let now = Time(self.manager.node.clock.now());
            self.update(claim, |status| expansion::mark_failed(status, &message, is_infeasible, now)).await?;
            return Err(error);
        }

        self.update(claim, |status| expansion::mark_finished(status, size)).await?;
        let message = format!(
            "MountVolume.NodeExpandVolume succeeded for volume {:?} {}",
            self.spec.name, self.manager.node.info.name
        );
        self.manager.node.recorder.pod(&self.spec.pod, Severity::Normal, "FileSystemResizeSuccessful", message);
        Ok(())
    }

    async fn expand(&mut self, bytes: i64) -> Result<(), Error> {
        let location = &self.mount.location;
        match &self.spec.source {
            Source::Csi(source) => {
                let csi = CsiVolume::new(self.manager, location, &source.driver, &source.volume_handle)?;
                csi.expand(self.spec, source, bytes).await?;
            }
            Source::Image { path, .. } => {
                let budget = self.manager.disk_budget;
                image::expand(path, bytes.unsigned_abs(), &location.target, budget).await?;
            }
            Source::Nfs(_) | Source::Device { .. } => {}
        }

        self.bytes = Some(bytes);
        Ok(())
    }

    /// Writes the changed status, unless another client has written the PVC since it was read.
    async fn update(
        &self,
        mut claim: PersistentVolumeClaim,
        change: impl FnOnce(&mut PersistentVolumeClaimStatus),
    ) -> Result<PersistentVolumeClaim, Error> {
        change(claim.status.get_or_insert_default());
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        let written = self.claims.replace_status(name, &PostParams::default(), &claim).await;
        written.map_err(Error::api("update the PVC's status"))
    }
}
