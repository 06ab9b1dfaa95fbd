//! Mounts the volumes that have a filesystem or a device of their own: CSI volumes, NFS exports, and local images and
//! disks.
//!
//! ```text
//!   attached ─► record ─► stage ─► publish ─► fsGroup ─► ready ─► unpublish ─► unstage ─► record deleted
//!                      (first Pod)                         │                  (last Pod)
//!                                                  expand, republish
//! ```
//!
//! Each volume of each Pod is a [`Mount`] with a task of its own ([`lifecycle`]), which retries and records its errors
//! as Events. A Pod worker only requests, awaits and releases mounts. So aborting a worker's operation interrupts no
//! call to a driver, and a hung driver blocks only its own volumes. The operations on one volume are serialized, as CSI
//! requires.

mod csi_requests;
mod csi_volume;
mod device;
mod error;
mod expansion;
mod host;
mod image;
mod lifecycle;
mod nfs;
mod record;
mod spec;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use error::Error;
pub use spec::{MOUNTS_DIR, Source, VolumeSpec};
pub use usage::Usage;

use self::{
    record::Record,
    spec::{Location, VolumeId},
    usage::UsageCache,
};
use crate::VolumeManager;

/// The mounts of this node.
#[derive(Default)]
pub struct MountManager {
    /// Mounts by Pod UID.
    by_pod: Mutex<BTreeMap<String, Vec<Arc<Mount>>>>,
    /// The unique names of the volumes that must stay attached, by the target path of each mount.
    in_use: watch::Sender<BTreeMap<PathBuf, String>>,
    node: watch::Sender<NodeVolumes>,
}

/// The volumes in the Node's status.
#[derive(Debug, Default, PartialEq, Eq)]
struct NodeVolumes {
    /// `None` until the Node is known. Its change makes failed mounts retry.
    uid: Option<String>,
    /// The unique names that are both attached and in use, and so cannot be detached.
    mountable: BTreeSet<String>,
}

/// One volume of one Pod.
#[derive(Debug)]
pub struct Mount {
    location: Location,
    /// Shared by all mounts of the volume, and locked during each operation on it.
    volume: Arc<tokio::sync::Mutex<VolumeState>>,
    /// `None` after a restart, until the Pod's worker requests the mount again.
    spec: watch::Sender<Option<Arc<VolumeSpec>>>,
    phase: watch::Sender<Phase>,
    released: CancellationToken,
    usage: UsageCache,
}

#[derive(Debug, Default)]
struct VolumeState {
    /// The target paths of the mounts that have a record. The last of them unstages the volume.
    users: BTreeSet<PathBuf>,
    is_staged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Pending,
    Ready,
    Removed,
}

impl Mount {
    /// The directory, or the device of a block volume.
    pub fn path(&self) -> &Path {
        &self.location.target
    }

    /// Waits until containers can use the volume, however long that takes.
    pub async fn ready(&self) {
        self.wait_for(Phase::Ready).await;
    }

    async fn wait_for(&self, phase: Phase) {
        // `self` owns the sender, so there is no error.
        let _ = self.phase.subscribe().wait_for(|current| *current == phase).await;
    }
}

impl VolumeManager {
    /// Adopts the mounts of the previous kubelet. This must precede the first report of `volumesInUse`.
    pub async fn reconstruct(self: &Arc<Self>) {
        for record in Record::load_all(&self.node.root_dir) {
            let mount = self.mounts.insert(record.location.clone());
            mount.volume.lock().await.users.insert(mount.location.target.clone());
            if record.is_attached() {
                self.mounts.mark_in_use(&mount.location);
            }
            self.node.tasks.spawn("mount", Box::pin(lifecycle::run(self.clone(), mount, Some(record))));
        }
    }

    /// Starts to mount a volume, unless its Pod already has it. Later attempts use the latest `spec`.
    ///
    /// # Errors
    /// Fails if the Pod has another volume with the same name, or this one is being unmounted.
    pub(crate) fn request_mount(self: &Arc<Self>, spec: VolumeSpec) -> Result<Arc<Mount>, Error> {
        let location = spec.location(&self.node);
        let own = self.mounts.of_pod(&location.pod_uid);
        // The paths are not compared, because `--kubelet-dir` may have changed since the volume was mounted.
        let mount = match own.into_iter().find(|mount| mount.location.name == location.name) {
            Some(mount) if mount.location.volume != location.volume => return Err(Error::NameConflict(location.name)),
            // A static Pod can return with the same UID.
            Some(mount) if mount.released.is_cancelled() => return Err(Error::StillMounted(location.target)),
            Some(mount) => mount,
            None => {
                let mount = self.mounts.insert(location);
                self.node.tasks.spawn("mount", Box::pin(lifecycle::run(self.clone(), mount.clone(), None)));
                mount
            }
        };

        mount.spec.send_replace(Some(Arc::new(spec)));
        Ok(mount)
    }
}

impl MountManager {
    /// Starts to unmount the volumes of a Pod whose containers have stopped.
    pub(crate) fn release(&self, pod_uid: &str) {
        self.of_pod(pod_uid).iter().for_each(|mount| mount.released.cancel());
    }

    /// Waits until a Pod has no mounts.
    pub async fn unmounted(&self, pod_uid: &str) {
        for mount in self.of_pod(pod_uid) {
            mount.wait_for(Phase::Removed).await;
        }
    }

    /// Opens the root of a local volume's image, if that is mounted.
    pub async fn open_mounted_image(&self, name: &str) -> Result<Option<std::fs::File>, Error> {
        let id = VolumeId::Image { name: name.to_owned() };
        let mount = self.by_pod.lock().values().flatten().find(|mount| mount.location.volume == id).cloned();
        let Some(mount) = mount else { return Ok(None) };

        // Without the lock, this could open the empty mount point.
        let _operation = mount.volume.lock().await;
        match &mount.location.staging {
            Some(staging) if host::is_mounted(staging).await? => {
                host::blocking("open", staging, |root| std::fs::File::open(root).map(Some)).await
            }
            _ => Ok(None),
        }
    }

    /// Returns the UIDs of the Pods that have mounts.
    pub fn pods(&self) -> Vec<String> {
        self.by_pod.lock().keys().cloned().collect()
    }

    /// Returns the Node's `volumesInUse`.
    pub fn volumes_in_use(&self) -> Vec<String> {
        BTreeSet::from_iter(self.in_use.borrow().values().cloned()).into_iter().collect()
    }

    /// Subscribes to changes of [`Self::volumes_in_use`].
    pub fn subscribe_in_use(&self) -> watch::Receiver<BTreeMap<PathBuf, String>> {
        self.in_use.subscribe()
    }

    fn subscribe_node(&self) -> watch::Receiver<NodeVolumes> {
        self.node.subscribe()
    }

    /// Wakes the mounts that wait for an attachment.
    pub fn observe_node(&self, node: &Node) {
        let in_use = node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default();
        let attached = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
        let mountable = attached.map(|volume| volume.name.clone()).filter(|name| in_use.contains(name)).collect();

        let new = NodeVolumes { uid: node.metadata.uid.clone(), mountable };
        self.node.send_if_modified(|known| std::mem::replace(known, new) != *known);
    }

    fn of_pod(&self, pod_uid: &str) -> Vec<Arc<Mount>> {
        self.by_pod.lock().get(pod_uid).cloned().unwrap_or_default()
    }

    fn mark_in_use(&self, location: &Location) {
        let Some(name) = location.volume.unique_name() else { return };
        self.in_use.send_if_modified(|in_use| in_use.insert(location.target.clone(), name).is_none());
    }

    fn unmark_in_use(&self, location: &Location) {
        self.in_use.send_if_modified(|in_use| in_use.remove(&location.target).is_some());
    }

    fn insert(&self, location: Location) -> Arc<Mount> {
        let mut mounts = self.by_pod.lock();
        let is_same_volume = |other: &Location| other.volume == location.volume && other.staging == location.staging;
        let sibling = mounts.values().flatten().find(|mount| is_same_volume(&mount.location));

        let mount = Arc::new(Mount {
            volume: sibling.map(|mount| mount.volume.clone()).unwrap_or_default(),
            location,
            spec: watch::Sender::default(),
            phase: watch::Sender::new(Phase::Pending),
            released: CancellationToken::new(),
            usage: UsageCache::default(),
        });
        mounts.entry(mount.location.pod_uid.clone()).or_default().push(mount.clone());
        mount
    }

    fn remove(&self, mount: &Arc<Mount>) {
        let mut mounts = self.by_pod.lock();
        let uid = &mount.location.pod_uid;
        if let Some(own) = mounts.get_mut(uid) {
            own.retain(|other| !Arc::ptr_eq(other, mount));
            if own.is_empty() {
                mounts.remove(uid);
            }
        }

        self.unmark_in_use(&mount.location);
        mount.phase.send_replace(Phase::Removed);
    }
}
