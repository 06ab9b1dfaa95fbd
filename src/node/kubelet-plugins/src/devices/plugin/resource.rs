//! The devices that a plugin has reported, and their count in the Node's status.

use std::{collections::BTreeMap, sync::Arc};

use component_helpers::resources::Resources;
use k8s_openapi::api::core::v1::Node;
use plugin_api::device_plugin::{Device, HEALTHY, TopologyInfo};

use super::Plugin;
use crate::devices::Devices;

/// An extended resource that belongs to a device plugin.
#[derive(Default)]
pub(in crate::devices) struct Resource {
    pub(super) state: PluginState,
    /// Counts registrations, so that the stream and the timer of a replaced plugin have no effect.
    pub(super) generation: u64,
    /// By ID.
    pub(super) devices: BTreeMap<String, Device>,
}

#[derive(Default)]
pub(super) enum PluginState {
    Connected(Arc<Plugin>),
    /// The plugin may be restarting. Its devices count as capacity, but none is allocatable.
    #[default]
    Disconnected,
    /// It has not returned, and the capacity is zero.
    Expired,
    /// The Node shows that. From now on, a capacity there is an administrator's, who has taken over the name.
    Retired,
}

/// A resource's entries in the Node's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceCount {
    /// The number of devices.
    pub capacity: usize,
    /// The number of healthy devices, including those in use.
    pub allocatable: usize,
}

impl Resource {
    pub(super) fn plugin(&self) -> Option<&Arc<Plugin>> {
        match &self.state {
            PluginState::Connected(plugin) => Some(plugin),
            PluginState::Disconnected | PluginState::Expired | PluginState::Retired => None,
        }
    }

    /// Returns the IDs of the devices that can be allocated, including those in use.
    pub fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.iter().filter(|(_, device)| self.plugin().is_some() && device.health == HEALTHY).map(|(id, _)| id)
    }

    /// Returns a `ResourceHealthStatus`. Some plugins stop listing a device that was unplugged.
    pub fn health(&self, id: &str) -> &'static str {
        match self.devices.get(id) {
            _ if self.plugin().is_none() => "Unknown",
            Some(device) if device.health == HEALTHY => "Healthy",
            _ => "Unhealthy",
        }
    }

    pub fn topology(&self, id: &str) -> Option<TopologyInfo> {
        self.devices.get(id)?.topology.clone()
    }
}

impl Devices {
    /// Returns the counts that the Node should report, by resource name.
    pub fn counts(&self) -> BTreeMap<String, DeviceCount> {
        let state = self.state.borrow();
        let reported = state.resources.iter().filter(|(_, resource)| !matches!(resource.state, PluginState::Retired));
        let count = |resource: &Resource| DeviceCount {
            capacity: resource.devices.len(),
            allocatable: resource.healthy().count(),
        };
        reported.map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// Advances the resources whose plugins have expired.
    pub async fn observe_node(&self, node: &Node) {
        let mut has_forgotten = false;
        self.state.send_if_modified(|state| {
            let capacity = || Resources::from_list(node.status.as_ref().and_then(|status| status.capacity.as_ref()));
            state.resources.retain(|name, resource| {
                if matches!(resource.state, PluginState::Expired) && capacity().get(name) == 0 {
                    resource.state = PluginState::Retired;
                }
                let is_taken_over = matches!(resource.state, PluginState::Retired) && capacity().get(name) > 0;
                if is_taken_over {
                    has_forgotten |= state.checkpoint.resources.remove(name);
                }
                !is_taken_over
            });
            // The counts that the Node should report are the same.
            false
        });

        if has_forgotten && let Err(error) = self.save().await {
            tracing::warn!(%error, "failed to save the device checkpoint");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NAME: &str = "example.com/dongle";

    #[tokio::test]
    async fn administrator_takes_over_a_name_only_after_the_node_has_shown_zero() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let devices = Devices::load(root.path());
        let expired = Resource { state: PluginState::Expired, ..Resource::default() };
        devices.state.send_modify(|state| state.resources = [(NAME.to_owned(), expired)].into());
        let observe = async |capacity: &str| {
            let node = serde_json::from_value(json!({"status": {"capacity": {NAME: capacity}}})).expect("a node");
            devices.observe_node(&node).await;
            (
                devices.counts().get(NAME).map(|count| count.capacity),
                devices.state.borrow().resources.contains_key(NAME),
            )
        };

        assert_eq!(observe("2").await, (Some(0), true), "the plugin's last count is overwritten");
        assert_eq!(observe("0").await, (None, true), "a Pod must not start without its device");
        assert_eq!(observe("4").await, (None, false));
    }
}
