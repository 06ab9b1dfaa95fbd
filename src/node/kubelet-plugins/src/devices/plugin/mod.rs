//! Device plugins: their [registration], the [inventory](resource) that they report, and the [allocation] of their
//! devices.

mod allocation;
mod registration;
mod resource;
mod selection;

use std::time::Duration;

use plugin_api::{Client, device_plugin::DevicePluginOptions};

pub(super) use allocation::allocate;
pub use allocation::{AllocationError, pre_start};
pub use registration::{RegistrationError, expire_missing_plugins, route};
pub use resource::DeviceCount;
pub(super) use resource::Resource;

/// For the calls that start a container.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// One process of a device plugin.
pub struct Plugin {
    resource: String,
    client: Client,
    options: DevicePluginOptions,
}
