//! Sets up a Pod's volumes as host directories, which the runtime mounts or preopens for its containers.
//!
//! ```text
//!   <root>/pods/<uid>/volumes/kubernetes.io~configmap/<name>/..data -> ..2026_11_24_…/
//! ```
//!
//! Setup is idempotent: a restarted kubelet sets up all volumes of a running Pod again and leaves correct ones
//! untouched. ConfigMap, Secret, projected and downward API volumes are written atomically, so a container sees either
//! all old files or all new ones.
//!
//! Only the volumes that containers [use](uses) are set up.
//!
//! [`source`] lists the volume types, and describes how to add one.

mod atomic_writer;
mod claims;
mod deferred;
mod empty_dir;
mod external;
mod fs_group;
mod host_path;
mod images;
mod local;
mod local_restore;
mod mounts;
mod nested;
mod ownership;
mod payload;
mod projected;
#[cfg(test)]
mod remove_test;
mod source;
mod subpath;
mod tokens;
mod uses;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::task::JoinError;

pub use claims::claim;
pub use deferred::{Deferral, Deferrals, prepare, serve_requests};
pub use external::{ExternalVolumes, release, resolve};
pub use fs_group::{DirectoryUsers, FsGroup};
pub use images::{ImageMountError, image_mounts, image_sources, image_volumes};
pub use local::{LocalVolume, LocalVolumes, MARKER_FILES, RemoveError};
pub use mounts::{MountError, devices, is_recursive_read_only, mounts};
pub use ownership::STAGING_EXTENSION;
pub use source::VolumeSource;
pub use subpath::{SubPathError, bind as bind_subpaths, release_all as release_subpaths};
pub use tokens::Tokens;

use crate::{
    context::Context,
    pod::{config::pod_directory, objects::PodObjects, traits::PodExt},
};
use claims::ClaimError;
use ownership::Owners;
use payload::PayloadError;
use source::{Plan, Setup};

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

/// A failure to set up a volume.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {source}")]
pub struct VolumeError {
    /// The volume name, or empty if the failure concerns all volumes.
    pub volume: String,
    /// The cause.
    pub source: SetupError,
}

/// The cause of a [`VolumeError`].
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("{0} is not supported on this node yet")]
    Unsupported(&'static str),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    VolumeMode(MountError),
    #[error(transparent)]
    Mount(#[from] crate::volume_manager::Error),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error("failed to fetch token: {0}")]
    Token(#[source] kube::Error),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("failed to mount tmpfs: {0}")]
    Tmpfs(#[source] io::Error),
    #[error("hostPath type check failed: {} is not {expected}", path.display())]
    HostPathType { path: PathBuf, expected: &'static str },
    /// The data of the provisioned local volume at this path is missing.
    #[error(
        "{0} no longer exists on this node: it was deleted, or its disk or data directory has been replaced; run \
         `coracle snapshot restore-volumes`, or delete the PVC"
    )]
    Lost(String),
    /// Deferred volumes were requested before their validation, or after the Pod's removal.
    #[error("the pod's volumes are not valid")]
    NotValidated,
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl SetupError {
    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }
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

/// Returns the volumes in the Pod's spec.
pub fn specified(pod: &Pod) -> &[Volume] {
    pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// Returns the source of each volume in the Pod's spec.
pub fn sources(pod: &Pod) -> impl Iterator<Item = VolumeSource<'_>> {
    specified(pod).iter().map(VolumeSource::of)
}

async fn set_up(context: &Context, pod: &Pod, objects: &PodObjects, scope: Scope) -> Result<PodVolumes, VolumeError> {
    let mut prepared = PodVolumes::default();
    let mut writes = Vec::new();
    let dir = pod_directory(&context.config.root_dir, pod.uid()).join("volumes");
    let owners = Owners::applicable(pod);

    for volume in uses::used_volumes(pod) {
        let is_written = scope == Scope::All || deferred::is_deferrable(pod, volume) == (scope == Scope::Deferrable);
        if scope == Scope::Deferrable && !is_written {
            continue;
        }

        let name = &volume.name;
        let source = VolumeSource::of(volume);
        let plan = source.plan(context, pod, objects, is_written.then_some(&mut prepared.renew_at)).await;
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

    let metrics = context.metrics.clone();
    let writing = tokio::task::spawn_blocking(move || {
        for (volume, plugin, path, setup) in writes {
            let started_at = Instant::now();
            let applied = setup.apply(&path, owners.group);
            metrics.volume_set_up(plugin, applied.is_ok(), started_at.elapsed());
            applied.map_err(|source| VolumeError { volume, source })?;
        }
        Ok(())
    });
    match writing.await {
        Ok(outcome) => outcome.map(|()| prepared),
        Err(error) => Err(VolumeError { volume: String::new(), source: error.into() }),
    }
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
    if let Err(error) = tokio::fs::remove_dir_all(dir).await
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove pod directory");
    }
}
