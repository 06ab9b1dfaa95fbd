//! Adds a container's prepared devices to its CRI configuration.

use cri::v1;
use k8s_openapi::api::core::v1::{Container, Pod};
use plugin_api::device_plugin::ContainerAllocateResponse;

use super::{Devices, dra};
use crate::pod::traits::PodExt;

impl Devices {
    /// The container's own variables, mounts and annotations take precedence over those of plugins.
    pub fn configure(&self, pod: &Pod, container: &Container, config: &mut v1::ContainerConfig) {
        let checkpoint = &self.state.borrow().checkpoint;
        for (_, allocation) in checkpoint.of_container(pod.uid(), &container.name) {
            apply(allocation.response.clone(), config);
        }

        for request in dra::requests(checkpoint, pod, container) {
            for name in request.devices().flat_map(|(_, device)| &device.cdi_device_ids) {
                add_cdi_device(name.clone(), config);
            }
        }
    }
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
