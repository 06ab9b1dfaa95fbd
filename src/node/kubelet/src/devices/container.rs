//! Adds a container's prepared devices to its CRI configuration.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};
use plugin_api::device_plugin::ContainerAllocateResponse;

use super::{Devices, dra};
use crate::pod::traits::PodExt;

#[derive(Debug, thiserror::Error)]
#[error("failed to create {}, which a device plugin mounts: {source}", path.display())]
pub struct MountSourceError {
    path: PathBuf,
    source: io::Error,
}

impl Devices {
    /// The container's own variables, mounts and annotations take precedence over those of plugins.
    pub fn configure(
        &self,
        pod: &Pod,
        container: &Container,
        config: &mut v1::ContainerConfig,
    ) -> Result<(), MountSourceError> {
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
fn create_if_missing(path: &Path) -> Result<(), MountSourceError> {
    if !path.is_absolute() || path.starts_with("/dev") || path.symlink_metadata().is_ok() {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(|source| MountSourceError { path: path.to_owned(), source })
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
