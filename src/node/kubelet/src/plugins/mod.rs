//! Kubelet plugins: the [directory] that they expect, their [registration], and the [CSINode](csi_node) that lists them.
//!
//! Nothing here touches the host until a Pod or a driver needs the directory.

mod csi_node;
mod directory;
mod registration;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::Tasks;
use csi::v1::{Capability, NodeGetInfoResponse};
use fs_utils::watch::FsWatch;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::{OnceCell, watch};

pub use directory::{DirectoryError, claimed_kubelet_dir};

use crate::{context::Context, events::Severity, volumes};

/// A registered CSI driver.
#[derive(Clone)]
pub struct Driver {
    pub name: String,
    pub client: csi::Client,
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
    Failed,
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
}

impl Plugins {
    pub fn new(tasks: Tasks, files: FsWatch) -> Self {
        Self { tasks, files, active: OnceCell::new(), registrations: watch::Sender::default() }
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
        Registration::Pending | Registration::Failed => None,
    });
    registered.collect()
}

/// Claims the kubelet directory and starts to register plugins, unless that has been done.
pub async fn activate(context: &Arc<Context>) -> Result<(), DirectoryError> {
    let Plugins { tasks, files, active, .. } = &context.plugins;
    let start = async || {
        let dir = &context.config.kubelet_dir;
        directory::prepare(dir, &context.config.root_dir)?;

        let registry = dir.join(directory::REGISTRY);
        let changes = files.watch_entries(&registry).map_err(DirectoryError::io(&registry))?;
        let watcher = registration::Watcher::new(context.clone(), registry);
        tasks.spawn("plugin-registration", watcher.run(changes));
        tasks.spawn("csi-node", csi_node::publish(context.clone()));
        Ok(())
    };
    active.get_or_try_init(start).await.copied()
}

/// Activates plugins at start-up if some may be running already.
pub async fn resume(context: &Arc<Context>) {
    if context.config.kubelet_dir.join(directory::REGISTRY).exists()
        && let Err(error) = activate(context).await
    {
        tracing::info!(%error, "CSI drivers cannot register with this node");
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
