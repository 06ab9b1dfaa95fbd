//! Kubelet plugins: the [directory] that they expect, their [registration], and the [CSINode](csi_node) that lists the CSI drivers.
//!
//! Until a Pod or a plugin needs the directory, the node only listens on two [sockets] there.

mod csi_node;
mod directory;
mod registration;
mod sockets;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::Tasks;
use fs_utils::watch::FsWatch;
use k8s_openapi::api::core::v1::Pod;
use plugin_api::csi::{Capability, NodeGetInfoResponse};
use tokio::sync::{OnceCell, watch};

pub use directory::{DirectoryError, claimed_kubelet_dir};
pub use sockets::serve as serve_sockets;

use self::sockets::Sockets;
use crate::{context::Context, devices, events::Severity, volumes};

/// A registered CSI driver.
#[derive(Clone)]
pub struct Driver {
    pub name: String,
    pub client: plugin_api::Client,
    capabilities: Vec<Capability>,
    node_info: NodeGetInfoResponse,
}

impl Driver {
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
    Registered(Arc<Driver>),
}

/// Registrations by socket. A driver has two during a rolling update.
pub type Registrations = BTreeMap<PathBuf, Registration>;

/// The plugins of this node.
pub struct Plugins {
    tasks: Tasks,
    files: FsWatch,
    active: OnceCell<()>,
    registrations: watch::Sender<Registrations>,
    sockets: watch::Sender<Option<Arc<Sockets>>>,
}

impl Plugins {
    pub fn new(tasks: Tasks, files: FsWatch) -> Self {
        Self {
            tasks,
            files,
            active: OnceCell::new(),
            registrations: watch::Sender::default(),
            sockets: watch::Sender::default(),
        }
    }

    /// Returns the tasks that stop with the kubelet.
    pub fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub fn driver(&self, name: &str) -> Option<Arc<Driver>> {
        drivers(&self.registrations.borrow()).remove(name)
    }

    /// Subscribes to registrations and deregistrations.
    pub fn subscribe(&self) -> watch::Receiver<Registrations> {
        self.registrations.subscribe()
    }
}

fn drivers(registrations: &Registrations) -> BTreeMap<String, Arc<Driver>> {
    let registered = registrations.values().filter_map(|registration| match registration {
        Registration::Registered(driver) => Some((driver.name.clone(), driver.clone())),
        Registration::Pending | Registration::NoDriver => None,
    });
    registered.collect()
}

/// Returns the directory in which device plugins create their sockets.
pub fn device_plugin_dir(context: &Context) -> PathBuf {
    context.config.kubelet_dir.join(directory::DEVICE_PLUGINS)
}

/// Claims the kubelet directory and starts to register plugins, unless that has been done.
pub async fn activate(context: &Arc<Context>) -> Result<(), DirectoryError> {
    let Plugins { tasks, files, active, .. } = &context.plugins;
    let start = async || {
        let dir = &context.config.kubelet_dir;
        directory::prepare(dir, &context.config.root_dir)?;
        // CSI and DRA drivers work without these sockets.
        if let Err(error) = listen(context) {
            tracing::warn!(%error, "failed to listen for device plugins");
        }

        let registry = dir.join(directory::REGISTRY);
        let changes = files.watch_entries(&registry).map_err(DirectoryError::io(&registry))?;
        let watcher = registration::Watcher::new(context.clone(), registry);
        tasks.spawn("plugin-registration", watcher.run(changes));
        tasks.spawn("csi-node", csi_node::publish(context.clone()));
        tasks.spawn("resource-slices", devices::dra::delete_slices_of_missing_drivers(context.clone()));
        Ok(())
    };
    active.get_or_try_init(start).await.copied()
}

fn listen(context: &Context) -> std::io::Result<()> {
    let sockets = &context.plugins.sockets;
    if !sockets.borrow().as_ref().is_some_and(|sockets| sockets.are_current()) {
        sockets.send_replace(Some(Arc::new(Sockets::bind(&context.config.kubelet_dir)?)));
    }
    Ok(())
}

/// Activates plugins at start-up if some may be running already, and otherwise waits for a device plugin.
pub async fn resume(context: &Arc<Context>) {
    let dir = &context.config.kubelet_dir;
    if dir.join(directory::REGISTRY).exists() {
        if let Err(error) = activate(context).await {
            tracing::info!(%error, "plugins cannot register with this node");
        }
    } else if directory::is_available(dir, &context.config.root_dir)
        && !Sockets::are_served(dir)
        && let Err(error) = listen(context)
    {
        // It is reported once a Pod needs the directory.
        tracing::debug!(%error, "failed to listen for device plugins");
    }
}

/// Activates plugins if `pod` mounts a part of the kubelet directory. A failure does not block it, because monitoring agents mount
/// that directory too.
pub async fn activate_for(context: &Arc<Context>, pod: &Pod) {
    let mut host_paths = volumes::specified(pod).iter().filter_map(|volume| volume.host_path.as_ref());
    if host_paths.any(|source| Path::new(&source.path).starts_with(&context.config.kubelet_dir))
        && let Err(error) = activate(context).await
    {
        context.recorder.pod(pod, Severity::Warning, "KubeletDirUnavailable", error.to_string());
    }
}
