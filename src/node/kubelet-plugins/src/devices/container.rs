//! Adds a container's prepared devices to its CRI configuration.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::pod::PodExt;
use plugin_api::device_plugin::ContainerAllocateResponse;

use super::{
    Devices, dra,
    plugin::{AllocationError, pre_start},
};

/// A failure to add devices to a container.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// A plugin's `PreStartContainer` call failed.
    #[error(transparent)]
    PreStart(#[from] AllocationError),
    /// The source of a plugin's mount is missing and could not be created.
    #[error("failed to create {}, which a device plugin mounts: {}", .0.display(), .1)]
    MountSource(PathBuf, #[source] io::Error),
}

impl Devices {
    /// Adds a container's devices to `config` before each start. The container's own variables, mounts and annotations
    /// take precedence over those of plugins.
    pub async fn configure(
        &self,
        pod: &Pod,
        container: &Container,
        config: &mut v1::ContainerConfig,
    ) -> Result<(), DeviceError> {
        pre_start(self, pod, container).await?;

        let checkpoint = &self.state.borrow().checkpoint;
        for (_, allocation) in checkpoint.of_container(pod.uid(), &container.name) {
            for mount in &allocation.response.mounts {
                create_if_missing(Path::new(&mount.host_path))?;
            }
            apply(allocation.response.clone(), config);
        }

        for request in dra::requests(checkpoint, pod, container) {
            for name in request.devices().flat_map(|(_, device)| &device.cdi_device_ids) {
                add_cdi_device(name.clone(), config);
            }
        }
        Ok(())
    }
}

/// Creates a directory, as containerd does. One in `/dev` would be in the way of a device that is plugged in later.
fn create_if_missing(path: &Path) -> Result<(), DeviceError> {
    if !path.is_absolute() || path.starts_with("/dev") || path.symlink_metadata().is_ok() {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(|source| DeviceError::MountSource(path.to_owned(), source))
}

fn apply(response: ContainerAllocateResponse, config: &mut v1::ContainerConfig) {
    for (key, value) in response.envs {
        if config.envs.iter().all(|known| known.key != key) {
            config.envs.push(v1::KeyValue { key, value });
        }
    }

    for mount in response.mounts {
        if config.mounts.iter().all(|known| known.container_path != mount.container_path) {
            config.mounts.push(v1::Mount {
                container_path: mount.container_path,
                host_path: mount.host_path,
                readonly: mount.read_only,
                ..Default::default()
            });
        }
    }

    for device in response.devices {
        if config.devices.iter().all(|known| known.container_path != device.container_path) {
            config.devices.push(v1::Device {
                container_path: device.container_path,
                host_path: device.host_path,
                permissions: device.permissions,
            });
        }
    }

    for (key, value) in response.annotations {
        config.annotations.entry(key).or_insert(value);
    }
    for device in response.cdi_devices {
        add_cdi_device(device.name, config);
    }
}

fn add_cdi_device(name: String, config: &mut v1::ContainerConfig) {
    if config.cdi_devices.iter().all(|known| known.name != name) {
        config.cdi_devices.push(v1::CdiDevice { name });
    }
}
