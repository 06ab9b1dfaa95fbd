//! Chooses how each type of volume is set up.
//!
//! To add a type, implement [`Setup`] in a module of its own and return a new variant from [`VolumeSource::of`]. No
//! match on it has a wildcard, so the compiler lists what remains. The Pod directory is deleted recursively, so a type
//! that mounts persistent data belongs in the [mount manager](crate::mount_manager) instead.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::{NodeContext, objects::PodObjects, volume_source::VolumeSource};

use super::{
    SetupError,
    empty_dir::{self, EmptyDir},
    host_path::HostPath,
    payload::{self, Payload},
    projected,
};

/// How a volume reaches its containers.
pub(super) enum Plan {
    /// The runtime mounts the image with this reference.
    Image(String),
    /// The kubelet prepares a path on the host.
    Host(Box<dyn Setup>),
    /// The volume has been [resolved](super::resolve) already.
    External,
}

/// The on-disk setup of a validated volume.
pub(super) trait Setup: Send {
    /// Creates or updates the volume at `path` for the `fsGroup` `group`. It must be idempotent, and may block.
    fn apply(self: Box<Self>, path: &Path, group: Option<u32>) -> Result<(), SetupError>;

    /// Returns the volume's path if it is outside the Pod directory.
    fn external_path(&self) -> Option<&Path> {
        None
    }

    /// Returns the contents if the kubelet owns them, which makes every mount of the volume read-only.
    fn files(&self) -> Option<&Payload> {
        None
    }
}

/// Returns whether the volume is a plain directory that the kubelet alone fills, and so can be created on first use.
pub(super) fn is_deferrable(source: VolumeSource<'_>) -> bool {
    match source {
        VolumeSource::ConfigMap(_)
        | VolumeSource::DownwardApi(_)
        | VolumeSource::Projected(_)
        | VolumeSource::Secret(_) => true,
        VolumeSource::EmptyDir(source) => empty_dir::is_on_disk(source),
        VolumeSource::Csi(_)
        | VolumeSource::Ephemeral
        | VolumeSource::HostPath(_)
        | VolumeSource::Image(_)
        | VolumeSource::Nfs(_)
        | VolumeSource::PersistentVolumeClaim(_)
        | VolumeSource::Unsupported => false,
    }
}

/// Validates the volume and computes its contents, without writing anything. Tokens are requested only with `renew_at`,
/// which receives their earliest renewal.
pub(super) async fn of(
    source: VolumeSource<'_>,
    node: &NodeContext,
    pod: &Pod,
    objects: &PodObjects,
    renew_at: Option<&mut Option<Timestamp>>,
) -> Result<Plan, SetupError> {
    let setup: Box<dyn Setup> = match source {
        VolumeSource::ConfigMap(source) => {
            let mode = payload::mode(source.default_mode);
            let optional = source.optional.unwrap_or(false);
            Box::new(payload::config_map(objects, &source.name, optional, source.items.as_deref(), mode)?)
        }
        VolumeSource::DownwardApi(source) => {
            let mode = payload::mode(source.default_mode);
            Box::new(payload::downward(pod, source.items.as_deref().unwrap_or_default(), &node.info, mode)?)
        }
        VolumeSource::EmptyDir(source) => Box::new(EmptyDir::new(source, pod, &node.info)?),
        VolumeSource::HostPath(source) => Box::new(HostPath(source.clone())),
        VolumeSource::Image(source) => return Ok(Plan::Image(source.reference.clone().unwrap_or_default())),
        VolumeSource::Projected(source) => Box::new(projected::files(node, pod, source, objects, renew_at).await?),
        VolumeSource::Secret(source) => {
            let mode = payload::mode(source.default_mode);
            let optional = source.optional.unwrap_or(false);
            let name = source.secret_name.as_deref().unwrap_or_default();
            Box::new(payload::secret(objects, name, optional, source.items.as_deref(), mode)?)
        }
        VolumeSource::Csi(_)
        | VolumeSource::Ephemeral
        | VolumeSource::Nfs(_)
        | VolumeSource::PersistentVolumeClaim(_) => {
            return Ok(Plan::External);
        }
        VolumeSource::Unsupported => return Err(SetupError::Unsupported("this kind of volume")),
    };
    Ok(Plan::Host(setup))
}
