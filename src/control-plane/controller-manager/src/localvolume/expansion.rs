//! Expands local volumes. A directory has no size, so only its objects change. An image is then expanded by its node.

use component_helpers::{
    expansion::{self, STORAGE, storage_bytes},
    local_volumes::{IMAGE_SUFFIX, PROVISIONED_BY, PROVISIONER},
};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use serde_json::json;

use super::Provisioner;
use crate::framework::{Key, SyncError, now};

impl Provisioner {
    /// Starts an expansion if the PVC requests more than it has. A lowered request replaces an expansion that has not finished.
    pub(super) async fn expand(&self, key: &Key) -> Result<(), SyncError> {
        let Some(claim) = self.claims.cache().get(key) else { return Ok(()) };
        let (Some(spec), Some(status)) = (&claim.spec, &claim.status) else { return Ok(()) };
        let requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let Some(size) = requests.and_then(|requests| requests.get(STORAGE)) else { return Ok(()) };

        let bytes = storage_bytes(requests);
        let is_needed = status.phase.as_deref() == Some("Bound") && bytes > storage_bytes(status.capacity.as_ref());
        let has_started = expansion::awaits_node(status) && bytes == storage_bytes(status.allocated_resources.as_ref());
        if !is_needed || has_started {
            return Ok(());
        }

        let volume = self.volumes.cache().get(&Key::new("", spec.volume_name.as_deref().unwrap_or_default()));
        let volume =
            volume.filter(|volume| volume.annotations().get(PROVISIONED_BY).is_some_and(|by| by == PROVISIONER));
        let Some(volume) = volume else { return Ok(()) };
        self.volumes.patch(&Key::of(&*volume), &json!({"spec": {"capacity": {STORAGE: size}}})).await?;

        let source = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        let mut status = status.clone();
        let (reason, message) = if source.is_some_and(|source| source.path.ends_with(IMAGE_SUFFIX)) {
            expansion::mark_pending(&mut status, size, now(&self.clock));
            ("FileSystemResizeRequired", "Require file system resize of volume on node")
        } else {
            expansion::mark_finished(&mut status, size);
            ("VolumeResizeSuccessful", "Resize volume succeeded")
        };
        self.claims.replace_status(&PersistentVolumeClaim { status: Some(status), ..(*claim).clone() }).await?;
        self.recorder.normal(&*claim, reason, message);
        Ok(())
    }
}
