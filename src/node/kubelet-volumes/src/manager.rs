//! The node-wide state of volumes.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fs_utils::disk_budget::DiskBudget;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubelet_base::{NodeContext, object_cache::ObjectCache};
use kubelet_plugins::Plugins;

use super::{LocalVolumes, MountManager, deferred::Deferrals, fs_group::DirectoryUsers};

/// Receives the outcome of each volume setup, for metrics.
pub trait SetupObserver: Send + Sync {
    /// Records the setup of a volume by `plugin`, such as `empty-dir`.
    fn volume_set_up(&self, plugin: &str, succeeded: bool, elapsed: Duration);
}

/// The volumes of all Pods on a node.
pub struct VolumeManager {
    /// The mounts of CSI, NFS and image-backed volumes.
    pub mounts: MountManager,
    /// The provisioned local volumes.
    pub local: LocalVolumes,
    pub(crate) node: NodeContext,
    pub(crate) plugins: Arc<Plugins>,
    pub(crate) agent_socket: Option<PathBuf>,
    pub(crate) disk_budget: DiskBudget,
    pub(crate) is_trial: bool,
    pub(crate) observer: Arc<dyn SetupObserver>,
    pub(crate) deferrals: Deferrals,
    pub(crate) directory_users: DirectoryUsers,
    /// The PVCs of mounted volumes that can be expanded.
    pub(crate) claims: ObjectCache<PersistentVolumeClaim>,
}

impl VolumeManager {
    /// Creates a manager without mounts. The runtime requests deferred volumes on `agent_socket`; without one, all
    /// volumes are written in advance. `is_trial` is set during the trial of an upgrade.
    pub fn new(
        node: NodeContext,
        plugins: Arc<Plugins>,
        local: LocalVolumes,
        agent_socket: Option<PathBuf>,
        disk_budget: DiskBudget,
        is_trial: bool,
        observer: Arc<dyn SetupObserver>,
    ) -> Self {
        Self {
            mounts: MountManager::default(),
            local,
            claims: ObjectCache::new(node.client.clone()),
            node,
            plugins,
            agent_socket,
            disk_budget,
            is_trial,
            observer,
            deferrals: Deferrals::default(),
            directory_users: DirectoryUsers::default(),
        }
    }

    /// Returns whether a Pod uses the `local` volume whose directory has this canonical path.
    pub fn is_directory_in_use(&self, dir: &Path) -> bool {
        self.directory_users.is_in_use(dir)
    }

    /// Releases the external volumes of a Pod whose containers have stopped. It is idempotent.
    pub fn release(&self, pod_uid: &str) {
        self.directory_users.remove(pod_uid);
        self.mounts.release(pod_uid);
    }

    /// Removes the directory of a Pod that has no containers, and releases its external volumes.
    pub async fn remove_pod(&self, pod_uid: &str) {
        self.deferrals.remove(pod_uid).await;
        super::remove(&self.node.root_dir, pod_uid).await;
        self.release(pod_uid);
    }
}
