//! Registers the plugin behind each socket in the registration directory, for as long as the socket exists.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::{Backoff, failpoint, panics};
use fs_utils::watch::Watch;
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::Api;
use kubelet_base::{events::Severity, retry::OPERATION_BACKOFF, rpc::RpcError};
use plugin_api::{
    Client,
    csi::{NodeGetCapabilitiesRequest, NodeGetInfoRequest},
    device_plugin,
    registration::{CSI_PLUGIN, DEVICE_PLUGIN, DRA_PLUGIN, InfoRequest, PluginInfo, RegistrationStatus},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    Driver, Plugins, Registration,
    devices::{dra, plugin},
};

/// The label under which panics are counted.
const TASK_NAME: &str = "plugin";
/// A socket appears just before its plugin listens on it, and outlives a plugin that crashes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(120));
const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(5);
/// `NodeGetInfo` may call a cloud's API.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("no handler registered for plugin type: {0}")]
    Kind(String),
    #[error("none of the CSI versions {0:?} is supported")]
    Version(Vec<String>),
    #[error("the driver's name or node ID is empty")]
    Anonymous,
    #[error(transparent)]
    Dra(#[from] dra::UnsupportedVersions),
    #[error(transparent)]
    Device(#[from] plugin::RegistrationError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

enum Plugin {
    Csi(Driver),
    Dra(dra::Driver),
    Device(plugin::Plugin),
}

/// The inode and change time of a socket, which reveal that it was replaced.
type SocketId = (u64, i64, i64);

/// Runs one task per socket, so that a hung plugin delays no other.
pub(super) struct Watcher {
    plugins: Arc<Plugins>,
    dir: PathBuf,
    sockets: HashMap<PathBuf, (SocketId, AbortOnDropHandle<()>)>,
}

impl Watcher {
    /// Starts to register the sockets that exist.
    pub fn new(plugins: Arc<Plugins>, dir: PathBuf) -> Self {
        let mut watcher = Self { plugins, dir, sockets: HashMap::new() };
        watcher.scan();
        watcher
    }

    pub async fn run(mut self, changes: Watch) {
        loop {
            changes.changed().await;
            self.scan();
        }
    }

    fn scan(&mut self) {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let found: HashMap<PathBuf, SocketId> = entries
            .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
            .filter_map(|entry| {
                let socket = entry.path().metadata().ok().filter(|metadata| metadata.file_type().is_socket())?;
                Some((entry.path(), (socket.ino(), socket.ctime(), socket.ctime_nsec())))
            })
            .collect();
        self.sockets.retain(|path, (id, _)| found.get(path) == Some(id));

        self.plugins.registrations.send_modify(|registrations| {
            registrations.retain(|path, _| self.sockets.contains_key(path));
            for (path, id) in found {
                self.sockets.entry(path.clone()).or_insert_with(|| {
                    registrations.insert(path.clone(), Registration::Pending);
                    (id, AbortOnDropHandle::new(tokio::spawn(supervise(self.plugins.clone(), path))))
                });
            }
        });
    }
}

/// Follows the plugin at `socket`, and registers it again after a panic.
async fn supervise(plugins: Arc<Plugins>, socket: PathBuf) {
    let set = |new: Registration| {
        // The socket may just have been removed.
        plugins.registrations.send_if_modified(|all| all.get_mut(&socket).map(|known| *known = new).is_some());
    };

    let on_error = |error| {
        tracing::error!(%error, socket = %socket.display(), "retrying plugin registration");
        set(Registration::NoDriver);
    };
    OPERATION_BACKOFF.retry(|| panics::catch(TASK_NAME, follow(&plugins, &socket, &set)), on_error).await;
}

async fn follow(plugins: &Arc<Plugins>, socket: &Path, set: &(dyn Fn(Registration) + Sync)) {
    let mut backoff = BACKOFF;
    let plugin = loop {
        match register(plugins, socket).await {
            Ok(plugin) => break plugin,
            Err(error) => tracing::debug!(%error, socket = %socket.display(), "failed to register plugin"),
        }
        if backoff.failures() == 0 {
            set(Registration::NoDriver);
        }
        backoff.wait().await;
    };

    match plugin {
        Plugin::Csi(driver) => follow_csi_driver(plugins, driver, set).await,
        Plugin::Dra(driver) => {
            set(Registration::NoDriver);
            driver.follow(&plugins.devices).await;
        }
        Plugin::Device(plugin) => {
            set(Registration::NoDriver);
            plugin.follow(plugins.clone()).await;
        }
    }
}

async fn follow_csi_driver(plugins: &Plugins, mut driver: Driver, set: &(dyn Fn(Registration) + Sync)) {
    tracing::info!(driver = driver.name, "registered CSI driver");
    set(Registration::Registered(Arc::new(driver.clone())));

    while let Some(period) = allocatable_update_period(plugins, &driver.name).await {
        tokio::time::sleep(period).await;
        match driver.client.call(NodeGetInfoRequest {}, DRIVER_TIMEOUT).await {
            Ok(info) if info == driver.node_info => {}
            Ok(info) => {
                driver.node_info = info;
                set(Registration::Registered(Arc::new(driver.clone())));
            }
            Err(status) => tracing::warn!(%status, driver = driver.name, "failed to update the volume limit"),
        }
    }
}

async fn register(plugins: &Plugins, socket: &Path) -> Result<Plugin, RegistrationError> {
    failpoint::check(TASK_NAME);
    let registrar = Client::new(socket.to_owned());
    let info = registrar.call(InfoRequest {}, REGISTRAR_TIMEOUT).await.map_err(RpcError)?;
    let plugin = connect(plugins, &info, socket).await;

    let mut status = RegistrationStatus { plugin_registered: plugin.is_ok(), error: String::new() };
    if let Err(error) = &plugin {
        status.error = format!("failed to register plugin {:?}: {error}", info.name);
        plugins.node.recorder.node(None, Severity::Warning, "FailedPluginRegistration", &status.error);
    }
    registrar.call(status, REGISTRAR_TIMEOUT).await.map_err(RpcError)?;
    plugin
}

async fn connect(plugins: &Plugins, info: &PluginInfo, socket: &Path) -> Result<Plugin, RegistrationError> {
    let endpoint = if info.endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(&info.endpoint) };
    let versions = &info.supported_versions;
    match info.kind.as_str() {
        CSI_PLUGIN => Ok(Plugin::Csi(query_csi_driver(info, endpoint).await?)),
        DRA_PLUGIN => Ok(Plugin::Dra(dra::Driver::new(info.name.clone(), endpoint, versions)?)),
        DEVICE_PLUGIN if versions.iter().any(|version| version == device_plugin::VERSION) => {
            let plugin = plugin::Plugin::connect(info.name.clone(), endpoint).await?;
            plugin.record(&plugins.devices).await?;
            Ok(Plugin::Device(plugin))
        }
        DEVICE_PLUGIN => Err(plugin::RegistrationError::Version(versions.join(",")).into()),
        other => Err(RegistrationError::Kind(other.to_owned())),
    }
}

async fn query_csi_driver(info: &PluginInfo, endpoint: PathBuf) -> Result<Driver, RegistrationError> {
    if !info.supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(RegistrationError::Version(info.supported_versions.clone()));
    }

    let client = Client::new(endpoint);
    let node_info = client.call(NodeGetInfoRequest {}, DRIVER_TIMEOUT).await.map_err(RpcError)?;
    if info.name.is_empty() || node_info.node_id.is_empty() {
        return Err(RegistrationError::Anonymous);
    }

    let response = client.call(NodeGetCapabilitiesRequest {}, DRIVER_TIMEOUT).await.map_err(RpcError)?;
    let capabilities =
        response.capabilities.into_iter().filter_map(|capability| Some(capability.rpc?.kind())).collect();
    Ok(Driver { name: info.name.clone(), client, capabilities, node_info })
}

/// Returns the CSIDriver's `nodeAllocatableUpdatePeriodSeconds`, once a server is reachable.
async fn allocatable_update_period(plugins: &Plugins, driver: &str) -> Option<Duration> {
    let api: Api<CSIDriver> = Api::all(plugins.node.client.clone());
    let object = OPERATION_BACKOFF.retry(|| api.get_opt(driver), drop).await?;
    object.spec.node_allocatable_update_period_seconds?.try_into().ok().map(Duration::from_secs)
}
