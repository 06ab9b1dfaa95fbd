//! Sets up a Pod's volumes as host directories, which the runtime mounts or preopens for its containers.
//!
//! ```text
//!   <root>/pods/<uid>/volumes/kubernetes.io~configmap/<name>/..data -> ..2026_11_24_…/
//! ```
//!
//! Setup is idempotent: a restarted kubelet sets up all volumes of a running Pod again and leaves correct ones
//! untouched. ConfigMap, Secret, projected and downward API volumes are written atomically, so a container sees either
//! all old files or all new ones. Secret and projected volumes are in memory (`tmpfs.rs`).
//!
//! Only the volumes that containers use are set up. A Pod worker calls [`resolve`] for those whose data is outside the
//! Pod directory, which the [`MountManager`] may have to mount, and then [`prepare`] for the others.
//!
//! `plan.rs` describes how to add a volume type.

#![forbid(unsafe_code)]

mod atomic_writer;
mod claims;
mod deferred;
mod empty_dir;
mod error;
mod external;
mod fs_group;
mod host_path;
mod local;
mod local_restore;
mod manager;
mod mount_manager;
mod mounts;
mod nested;
mod ownership;
mod payload;
mod plan;
mod projected;
#[cfg(test)]
mod remove_test;
mod subpath;
mod tmpfs;
mod uses;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use component_base::blocking;
use fs_utils::{ignore_not_found, untrusted::remove_tree};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::{
    objects::PodObjects,
    pod::{PodExt, pod_directory},
    volume_source::VolumeSource,
};

pub use deferred::{Deferral, RequestError, prepare};
pub use error::VolumeError;
pub use external::{ExternalVolumes, has_host_volume, resolve};
pub use local::{LocalVolume, LocalVolumes, MARKER_FILES, RemoveError};
pub use manager::{SetupObserver, VolumeManager};
pub use mount_manager::{MOUNTS_DIR, MountManager, Usage};
pub use mounts::{MountError, container_path, devices, is_recursive_read_only, mounts, sub_path};
pub use subpath::{SubPathError, bind as bind_subpaths};
pub use tmpfs::{TMPFS_DIR, clear_tmpfs, prepare_tmpfs};

use self::{
    error::SetupError,
    fs_group::FsGroup,
    ownership::{Owners, STAGING_EXTENSION},
    plan::{Plan, Setup},
};

/// The host location of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostVolume {
    /// The directory, or the file of a `hostPath` volume.
    pub path: PathBuf,
    /// Whether every mount of the volume is read-only.
    pub read_only: bool,
}

/// The prepared volumes of a Pod.
#[derive(Debug, Clone, Default)]
pub struct PodVolumes {
    /// Host volumes by name.
    pub volumes: BTreeMap<String, HostVolume>,
    /// The volumes that were resolved first. All but block volumes are in `volumes` too.
    pub external: ExternalVolumes,
    /// Image references by volume name. Image volumes have no host path.
    pub images: BTreeMap<String, String>,
    /// The directories that replace volumes with other mounts inside them, by container name and index of the mount.
    pub views: BTreeMap<(String, usize), PathBuf>,
    /// The earliest time at which a projected token must be refreshed.
    pub renew_at: Option<Timestamp>,
    /// Set if some volumes were validated but not written.
    pub deferral: Option<Arc<Deferral>>,
}

/// The volumes to write. The others are only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// The volumes that cannot be deferred.
    Immediate,
    /// The other volumes.
    Deferrable,
}

async fn set_up(
    manager: &VolumeManager,
    pod: &Pod,
    objects: &PodObjects,
    scope: Scope,
) -> Result<PodVolumes, VolumeError> {
    let mut prepared = PodVolumes::default();
    let mut writes = Vec::new();
    let dir = pod_directory(&manager.node.root_dir, pod.uid()).join("volumes");
    let owners = Owners::applicable(pod);

    for volume in uses::used_volumes(pod) {
        let is_written = scope == Scope::All || deferred::is_deferrable(pod, volume) == (scope == Scope::Deferrable);
        if scope == Scope::Deferrable && !is_written {
            continue;
        }

        let name = &volume.name;
        let source = VolumeSource::of(volume);
        let plan = plan::of(source, &manager.node, pod, objects, is_written.then_some(&mut prepared.renew_at)).await;
        let setup = match plan.map_err(|source| VolumeError { volume: name.clone(), source })? {
            Plan::Host(setup) => setup,
            Plan::External => continue,
            Plan::Image(reference) => {
                prepared.images.insert(name.clone(), reference);
                continue;
            }
        };

        let plugin = source.plugin_name();
        let path = match setup.external_path() {
            Some(path) => path.to_owned(),
            None => dir.join(format!("kubernetes.io~{plugin}")).join(name),
        };
        prepared.volumes.insert(name.clone(), HostVolume { path: path.clone(), read_only: setup.files().is_some() });
        if !is_written {
            continue;
        }

        if let Some(files) = setup.files() {
            for (container, outer) in nested::outer_mounts_of(pod, name) {
                let path = dir.join("nested").join(container).join(outer.index.to_string());
                prepared.views.insert((container.to_owned(), outer.index), path.clone());
                let view: Box<dyn Setup> = Box::new(outer.view(files));
                writes.push((name.clone(), plugin, path, view));
            }
        }
        writes.push((name.clone(), plugin, path, setup));
    }

    if writes.is_empty() {
        return Ok(prepared);
    }

    let observer = manager.observer.clone();
    let root = manager.node.root_dir.clone();
    let uid = pod.uid().to_owned();
    let is_trial = manager.is_trial;
    blocking::run(move || {
        for (volume, plugin, path, setup) in writes {
            let started_at = Instant::now();
            let linked = tmpfs::link(&root, &uid, &path, is_trial).map_err(SetupError::Tmpfs);
            let applied = linked.and_then(|()| setup.apply(&path, owners.group));
            observer.volume_set_up(plugin, applied.is_ok(), started_at.elapsed());
            applied.map_err(|source| VolumeError { volume, source })?;
        }
        Ok(prepared)
    })
    .await
}

/// Removes the Pod directory, which holds everything but its logs. Failures are only logged.
pub async fn remove(root: &Path, uid: &str) {
    let dir = pod_directory(root, uid);
    unmount_and_remove(&dir, &dir).await;
}

/// Removes the volumes in the directory of a terminated Pod. Its termination messages remain.
pub async fn tear_down(pod_dir: &Path) {
    unmount_and_remove(pod_dir, &pod_dir.join("volumes")).await;
}

async fn unmount_and_remove(pod_dir: &Path, dir: &Path) {
    if matches!(dir.try_exists(), Ok(false)) {
        return;
    }

    if let Err(error) = subpath::release_all(pod_dir) {
        tracing::warn!(%error, dir = %dir.display(), "failed to unmount subPaths, keeping the directory");
        return;
    }
    ownership::unmount_memory(&pod_dir.join("volumes/kubernetes.io~empty-dir"));

    // Symlinks are not followed, and `hostPath` volumes are never inside the directory.
    let tree = dir.to_owned();
    let pod_dir = pod_dir.to_owned();
    let remove = move || tmpfs::remove_pod(&pod_dir).and_then(|()| remove_tree(&tree));
    if let Err(error) = ignore_not_found(blocking::run(remove).await) {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove pod directory");
    }
}
