//! Kubelet plugins: CSI drivers, device plugins and DRA drivers.
//!
//! [`Plugins`] claims the kubelet directory, registers the plugins whose sockets appear there, and publishes the CSI
//! drivers in the node's CSINode. [`Devices`] allocates and prepares the devices that Pods request.
//!
//! Until a Pod or a plugin needs the directory, the node only listens on two sockets there.

#![forbid(unsafe_code)]

mod csi_node;
mod devices;
mod directory;
mod registration;
mod sockets;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use fs_utils::watch::FsWatch;
use k8s_openapi::api::core::v1::{Node, Pod};
use kubelet_base::{NodeContext, events::Severity, volume_source};
use plugin_api::csi::{Capability, NodeGetInfoResponse};
use tokio::sync::{OnceCell, watch};

pub use devices::{
    DeviceError, Devices, dra::backs_extended_resource, plugin::DeviceCount, pod_resources::ActivePods,
    prepare as prepare_devices, release as release_devices, requests_devices,
};
pub use directory::{DirectoryError, claimed_kubelet_dir};
pub use sockets::serve as serve_sockets;

use self::sockets::Sockets;

/// A registered CSI driver.
#[derive(Clone)]
pub struct Driver {
    /// The name that PVs refer to.
    pub name: String,
    /// The client of its Node service.
    pub client: plugin_api::Client,
    capabilities: Vec<Capability>,
    node_info: NodeGetInfoResponse,
}

impl Driver {
    /// Returns whether `NodeGetCapabilities` listed `capability`.
    pub fn supports(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }
}

/// The state of a socket in the registration directory.
pub enum Registration {
    /// The first attempt has not finished.
    Pending,
    /// It has failed, or the plugin is no CSI driver.
    NoDriver,
    /// A CSI driver is registered.
    Registered(Arc<Driver>),
}

/// Registrations by socket. A driver has two during a rolling update.
pub type Registrations = BTreeMap<PathBuf, Registration>;

/// The plugins of this node.
pub struct Plugins {
    /// The devices of device plugins and DRA drivers.
    pub devices: Devices,
    node: NodeContext,
    /// `None` until the Node is known.
    node_uid: watch::Sender<Option<String>>,
    files: FsWatch,
    active: OnceCell<()>,
    registrations: watch::Sender<Registrations>,
    sockets: watch::Sender<Option<Arc<Sockets>>>,
}

impl Plugins {
    /// Loads the device checkpoint. No plugin can register before [`Self::resume`].
    pub fn new(node: NodeContext, files: FsWatch) -> Self {
        Self {
            devices: Devices::load(&node.root_dir),
            node,
            node_uid: watch::Sender::default(),
            files,
            active: OnceCell::new(),
            registrations: watch::Sender::default(),
            sockets: watch::Sender::default(),
        }
    }

    /// Returns a CSI driver, if it is registered.
    pub fn driver(&self, name: &str) -> Option<Arc<Driver>> {
        drivers(&self.registrations.borrow()).remove(name)
    }

    /// Subscribes to registrations and deregistrations.
    pub fn subscribe(&self) -> watch::Receiver<Registrations> {
        self.registrations.subscribe()
    }

    /// Records the UID of the Node, which owns the CSINode.
    pub fn observe_node(&self, node: &Node) {
        self.node_uid.send_if_modified(|uid| std::mem::replace(uid, node.metadata.uid.clone()) != *uid);
    }

    /// Activates plugins at start-up if some may be running already, and otherwise waits for a device plugin.
    pub async fn resume(self: &Arc<Self>) {
        let dir = &self.node.kubelet_dir;
        if dir.join(directory::REGISTRY).exists() {
            if let Err(error) = self.activate().await {
                tracing::info!(%error, "plugins cannot register with this node");
            }
        } else if directory::is_available(dir, &self.node.root_dir)
            && !Sockets::are_served(dir)
            && let Err(error) = self.listen()
        {
            // It is reported once a Pod needs the directory.
            tracing::debug!(%error, "failed to listen for device plugins");
        }

        devices::plugin::expire_missing_plugins(self);
    }

    /// Claims the kubelet directory and starts to register plugins, unless that has been done.
    pub async fn activate(self: &Arc<Self>) -> Result<(), DirectoryError> {
        let start = async || {
            let NodeContext { kubelet_dir, root_dir, tasks, .. } = &self.node;
            directory::prepare(kubelet_dir, root_dir)?;
            // CSI and DRA drivers work without these sockets.
            if let Err(error) = self.listen() {
                tracing::warn!(%error, "failed to listen for device plugins");
            }

            let registry = kubelet_dir.join(directory::REGISTRY);
            let changes = self.files.watch_entries(&registry).map_err(DirectoryError::io(&registry))?;
            let watcher = registration::Watcher::new(self.clone(), registry);
            tasks.spawn("plugin-registration", watcher.run(changes));
            tasks.spawn("csi-node", csi_node::publish(self.clone()));
            tasks.spawn("resource-slices", devices::dra::delete_slices_of_missing_drivers(self.clone()));
            Ok(())
        };
        self.active.get_or_try_init(start).await.copied()
    }

    /// Activates plugins if `pod` mounts a part of the kubelet directory. A failure does not block it, because
    /// monitoring agents mount that directory too.
    pub async fn activate_for(self: &Arc<Self>, pod: &Pod) {
        let mut host_paths = volume_source::specified(pod).iter().filter_map(|volume| volume.host_path.as_ref());
        if host_paths.any(|source| Path::new(&source.path).starts_with(&self.node.kubelet_dir))
            && let Err(error) = self.activate().await
        {
            self.node.recorder.pod(pod, Severity::Warning, "KubeletDirUnavailable", error.to_string());
        }
    }

    fn listen(&self) -> std::io::Result<()> {
        if !self.sockets.borrow().as_ref().is_some_and(|sockets| sockets.are_current()) {
            self.sockets.send_replace(Some(Arc::new(Sockets::bind(&self.node.kubelet_dir)?)));
        }
        Ok(())
    }
}

fn drivers(registrations: &Registrations) -> BTreeMap<String, Arc<Driver>> {
    let registered = registrations.values().filter_map(|registration| match registration {
        Registration::Registered(driver) => Some((driver.name.clone(), driver.clone())),
        Registration::Pending | Registration::NoDriver => None,
    });
    registered.collect()
}
