//! Registers device plugins, and follows each one's list of devices.

use std::{
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::Backoff;
use kubelet_base::{events::Severity, rpc::RpcError};
use plugin_api::{
    Client, Request,
    device_plugin::{ListAndWatchRequest, OptionsRequest, RegisterRequest, VERSION},
    server::{self, Call, Reply},
};
use tokio::time::Instant;
use tonic::Status;

use super::{Plugin, Resource, resource::PluginState};
use crate::{DirectoryError, Plugins, devices::Devices, directory::DEVICE_PLUGINS};

/// A plugin may register just before it listens.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// How long the devices of a plugin that is down remain in the Node's capacity.
const EXPIRY: Duration = Duration::from_mins(5);

#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    #[error("requested API version {0:?} is not supported by kubelet. Supported versions are [\"{VERSION}\"]")]
    Version(String),
    #[error("the ResourceName {0:?} is invalid")]
    ResourceName(String),
    #[error("the endpoint {0:?} is not a path within the device plugin directory")]
    Endpoint(String),
    #[error("failed to get device plugin options: {0}")]
    Options(RpcError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("failed to save the device checkpoint: {0}")]
    Checkpoint(#[from] std::io::Error),
}

/// Serves the `Registration` service.
pub async fn route(plugins: Arc<Plugins>, call: Call) -> Reply {
    let register = async |request: RegisterRequest| {
        let name = request.resource_name.clone();
        register(&plugins, request).await.map_err(|error| {
            let message = format!("failed to register plugin {name:?}: {error}");
            plugins.node.recorder.node(None, Severity::Warning, "FailedPluginRegistration", message);
            Status::unknown(error.to_string())
        })
    };
    match call.uri().path() {
        RegisterRequest::PATH => server::unary(call, &register).await,
        _ => server::unimplemented(&call),
    }
}

async fn register(plugins: &Arc<Plugins>, request: RegisterRequest) -> Result<(), RegistrationError> {
    if request.version != VERSION {
        return Err(RegistrationError::Version(request.version));
    }
    let endpoint = Path::new(&request.endpoint);
    if request.endpoint.is_empty() || endpoint.components().any(|part| part == Component::ParentDir) {
        return Err(RegistrationError::Endpoint(request.endpoint));
    }
    let socket = plugins.node.kubelet_dir.join(DEVICE_PLUGINS).join(request.endpoint.trim_start_matches('/'));

    let plugin = Plugin::connect(request.resource_name, socket).await?;
    plugins.activate().await?;
    plugin.record(&plugins.devices).await?;
    plugins.node.tasks.spawn("device-plugin", plugin.follow(plugins.clone()));
    Ok(())
}

impl Plugin {
    /// Checks the resource name, and fetches the options of the plugin at `socket`.
    pub async fn connect(resource: String, socket: PathBuf) -> Result<Self, RegistrationError> {
        if !apis::is_extended_resource(&resource) {
            return Err(RegistrationError::ResourceName(resource));
        }

        let client = Client::new(socket);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut backoff = CONNECT_BACKOFF;
        loop {
            match client.call(OptionsRequest {}, CONNECT_TIMEOUT).await {
                Ok(options) => return Ok(Self { resource, client, options }),
                Err(status) if status.code() == tonic::Code::Unavailable && Instant::now() < deadline => {
                    backoff.wait().await
                }
                Err(status) => return Err(RegistrationError::Options(RpcError(status))),
            }
        }
    }

    /// Saves the resource name, which must happen before the Node advertises it.
    pub async fn record(&self, devices: &Devices) -> Result<(), RegistrationError> {
        let _lock = devices.locks.lock(&self.resource).await;
        if devices.state.send_if_modified(|state| state.checkpoint.resources.insert(self.resource.clone()))
            && let Err(error) = devices.save().await
        {
            devices.state.send_if_modified(|state| state.checkpoint.resources.remove(&self.resource));
            return Err(error.into());
        }
        Ok(())
    }

    /// Keeps the resource current until the stream ends, another plugin registers the name, or the future is dropped.
    pub async fn follow(self, plugins: Arc<Plugins>) {
        tracing::info!(resource = self.resource, "registered device plugin");
        let mut generation = 0;
        plugins.devices.state.send_if_modified(|state| {
            let resource = state.resources.entry(self.resource.clone()).or_default();
            resource.generation += 1;
            generation = resource.generation;
            false
        });

        let registration = Registration { plugins, resource: self.resource.clone(), generation };
        if let Err(status) = registration.watch(Arc::new(self)).await {
            tracing::warn!(
                error = status.message(),
                resource = registration.resource,
                "lost connection to device plugin"
            );
        }
    }
}

/// Dropping it disconnects the resource.
struct Registration {
    plugins: Arc<Plugins>,
    resource: String,
    generation: u64,
}

impl Registration {
    async fn watch(&self, plugin: Arc<Plugin>) -> Result<(), Status> {
        let mut lists = plugin.client.stream(ListAndWatchRequest {}).await?;
        while let Some(list) = lists.message().await? {
            let devices = list.devices.into_iter().map(|device| (device.id.clone(), device)).collect();
            let mut is_current = false;
            update(&self.plugins.devices, &self.resource, self.generation, |resource| {
                is_current = true;
                // Some plugins send the same list every few seconds.
                let is_same =
                    resource.plugin().is_some_and(|known| Arc::ptr_eq(known, &plugin)) && resource.devices == devices;
                resource.state = PluginState::Connected(plugin.clone());
                resource.devices = devices;
                !is_same
            });
            if !is_current {
                break;
            }
        }
        Ok(())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let is_current = update(&self.plugins.devices, &self.resource, self.generation, |resource| {
            resource.state = PluginState::Disconnected;
            true
        });
        if is_current {
            expire_later(&self.plugins, self.resource.clone(), self.generation);
        }
    }
}

/// Starts the expiry of the plugins that had registered before this process started.
pub fn expire_missing_plugins(plugins: &Arc<Plugins>) {
    for name in plugins.devices.state.borrow().resources.keys() {
        expire_later(plugins, name.clone(), 0);
    }
}

fn expire_later(plugins: &Arc<Plugins>, name: String, generation: u64) {
    let shared = plugins.clone();
    plugins.node.tasks.spawn("device-plugin-expiry", async move {
        tokio::time::sleep(EXPIRY).await;
        update(&shared.devices, &name, generation, |resource| {
            resource.state = PluginState::Expired;
            resource.devices.clear();
            true
        });
    });
}

/// Applies `change` unless another plugin has registered the name since. Both return whether the resource has changed.
fn update(devices: &Devices, name: &str, generation: u64, change: impl FnOnce(&mut Resource) -> bool) -> bool {
    devices.state.send_if_modified(|state| {
        state.resources.get_mut(name).filter(|resource| resource.generation == generation).is_some_and(change)
    })
}
