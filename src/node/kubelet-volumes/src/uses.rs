//! How a Pod's containers use its volumes.
//!
//! As upstream, a volume that no container mounts or maps is not set up, so it cannot keep its Pod from starting. An
//! ephemeral container can be the first to use a volume of a running Pod.

use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeDevice, VolumeMount};
use kubelet_base::{pod::PodExt, volume_source::specified};

use super::{MountError, PodVolumes};

impl PodVolumes {
    /// Returns whether every volume that the Pod uses is prepared.
    pub fn covers_pod(&self, pod: &Pod) -> bool {
        let mut added = pod.ephemeral_containers().iter();
        used_volumes(pod).all(|volume| self.contains(&volume.name))
            && added.all(|container| {
                self.has_views(&container.name, container.volume_mounts.as_deref().unwrap_or_default())
            })
    }

    /// Returns whether every volume of the Pod that `container` uses is prepared.
    pub fn covers_container(&self, pod: &Pod, container: &Container) -> bool {
        let mut own = specified(pod).iter().filter(|volume| is_used_by(container, &volume.name));
        own.all(|volume| self.contains(&volume.name))
            && self.has_views(&container.name, container.volume_mounts.as_deref().unwrap_or_default())
    }

    fn contains(&self, name: &str) -> bool {
        self.volumes.contains_key(name) || self.external.contains_key(name) || self.images.contains_key(name)
    }
}

/// Returns the volumes that any container mounts or maps.
pub(super) fn used_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    specified(pod).iter().filter(|Volume { name, .. }| {
        containers(pod).any(|container| is_used_by(container, name))
            || pod.ephemeral_containers().iter().any(|container| {
                has_mount(container.volume_mounts.as_deref(), name)
                    || has_device(container.volume_devices.as_deref(), name)
            })
    })
}

/// Checks that the containers use the named volume as its `volumeMode` requires. Ephemeral containers are only checked
/// when they start, because they cannot be removed and their mistakes must not fail the Pod's volumes.
pub(super) fn check_mode(pod: &Pod, name: &str, is_block: bool) -> Result<(), MountError> {
    if is_block && containers(pod).any(|container| has_mount(container.volume_mounts.as_deref(), name)) {
        return Err(MountError::NotFilesystem(name.to_owned()));
    }
    if !is_block && containers(pod).any(|container| has_device(container.volume_devices.as_deref(), name)) {
        return Err(MountError::NotBlock(name.to_owned()));
    }
    Ok(())
}

/// Returns the init containers and the regular ones.
pub(super) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.init_containers().iter().chain(pod.containers())
}

fn is_used_by(container: &Container, name: &str) -> bool {
    has_mount(container.volume_mounts.as_deref(), name) || has_device(container.volume_devices.as_deref(), name)
}

fn has_mount(mounts: Option<&[VolumeMount]>, name: &str) -> bool {
    mounts.unwrap_or_default().iter().any(|mount| mount.name == name)
}

fn has_device(devices: Option<&[VolumeDevice]>, name: &str) -> bool {
    devices.unwrap_or_default().iter().any(|device| device.name == name)
}
