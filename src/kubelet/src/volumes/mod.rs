//! Sets up a Pod's volumes as host directories, which the runtime mounts or preopens for its containers.
//!
//! ```text
//!   <root>/pods/<uid>/volumes/kubernetes.io~configmap/<name>/..data -> ..2026_11_24_…/
//! ```
//!
//! Setup is idempotent: a restarted kubelet sets up all volumes of a running Pod again and leaves correct ones
//! untouched. ConfigMap, Secret, projected and downward API volumes are written atomically, so a container sees either
//! all old files or all new ones.

mod atomic_writer;
mod claims;
mod deferred;
mod images;
mod local;
mod mounts;
mod ownership;
mod payload;
#[cfg(test)]
mod remove_test;
mod subpath;
mod tokens;

use std::{
    collections::BTreeMap,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{HostPathVolumeSource, Pod, Volume};

pub use claims::{claim, with_claims};
pub use deferred::{Deferral, Deferrals, prepare, serve_requests};
pub use images::{image_mounts, image_volumes};
pub use local::{LocalVolumes, RemoveError};
pub use mounts::{is_recursive_read_only, mounts};
pub use subpath::bind as bind_subpaths;
pub use tokens::Tokens;

use crate::{
    context::Context,
    pod::{config::pod_directory, objects::PodObjects, traits::PodExt},
};
use ownership::Owners;
use payload::{Payload, PayloadError};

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
    /// Image references by volume name. Image volumes have no host path.
    pub images: BTreeMap<String, String>,
    /// The earliest time at which a projected token must be refreshed.
    pub renew_at: Option<Timestamp>,
    /// Set if some volumes were validated but not written.
    pub deferral: Option<Arc<Deferral>>,
}

/// A failure to set up a volume.
#[derive(Debug, Clone, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {cause}")]
pub struct VolumeError {
    /// The volume name.
    pub volume: String,
    /// The human-readable cause.
    pub cause: String,
}

/// The volumes to write. The others are only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// The volumes that cannot be deferred.
    Immediate,
    /// The other volumes. The Pod's claims need not be resolved.
    Deferrable,
}

/// Returns the volumes in the Pod's spec.
pub fn specified(pod: &Pod) -> &[Volume] {
    pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default()
}

/// Returns the name of the upstream plugin for a volume, without `kubernetes.io/`.
pub fn plugin_name(volume: &Volume) -> &'static str {
    let plugins = [
        (volume.config_map.is_some(), "configmap"),
        (volume.downward_api.is_some(), "downward-api"),
        (volume.empty_dir.is_some(), "empty-dir"),
        (volume.host_path.is_some(), "host-path"),
        (volume.image.is_some(), "image"),
        (volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some(), "local-volume"),
        (volume.projected.is_some(), "projected"),
        (volume.secret.is_some(), "secret"),
    ];
    plugins.into_iter().find_map(|(is_set, name)| is_set.then_some(name)).unwrap_or("unsupported")
}

async fn set_up(context: &Context, pod: &Pod, objects: &PodObjects, scope: Scope) -> Result<PodVolumes, VolumeError> {
    let mut prepared = PodVolumes::default();
    let mut writes: Vec<(String, &'static str, PathBuf, Setup)> = Vec::new();
    let dir = pod_directory(&context.config.root_dir, pod.uid()).join("volumes");
    let owners = Owners::applicable(pod);
    for volume in specified(pod) {
        let is_written = scope == Scope::All || deferred::is_deferrable(pod, volume) == (scope == Scope::Deferrable);
        if scope == Scope::Deferrable && !is_written {
            continue;
        }

        if let Some(image) = &volume.image {
            prepared.images.insert(volume.name.clone(), image.reference.clone().unwrap_or_default());
            continue;
        }

        let failed = |cause: String| VolumeError { volume: volume.name.clone(), cause };
        let renew_at = is_written.then_some(&mut prepared.renew_at);
        let plugin = plugin_name(volume);
        let setup = plan(context, pod, volume, objects, renew_at).await.map_err(|error| failed(error.to_string()))?;
        let read_only = matches!(setup, Setup::Files(_));
        let path = match &setup {
            Setup::Host(source) => PathBuf::from(&source.path),
            _ => dir.join(format!("kubernetes.io~{plugin}")).join(&volume.name),
        };
        prepared.volumes.insert(volume.name.clone(), HostVolume { path: path.clone(), read_only });
        if is_written {
            writes.push((volume.name.clone(), plugin, path, setup));
        }
    }

    if writes.is_empty() {
        return Ok(prepared);
    }

    let metrics = context.metrics.clone();
    let writing = tokio::task::spawn_blocking(move || {
        for (volume, plugin, path, setup) in writes {
            let started_at = Instant::now();
            let applied = apply(&path, setup, owners.group);
            metrics.volume_set_up(plugin, applied.is_ok(), started_at.elapsed());
            applied.map_err(|cause| VolumeError { volume, cause })?;
        }
        Ok(())
    });
    match writing.await {
        Ok(outcome) => outcome.map(|()| prepared),
        Err(error) => Err(VolumeError { volume: String::new(), cause: error.to_string() }),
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
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "failed to remove pod directory");
    }
}

/// The on-disk setup that a volume needs.
enum Setup {
    Directory,
    /// A tmpfs of this size in bytes.
    Memory(u64),
    Files(Payload),
    Host(HostPathVolumeSource),
}

/// Returns the volume's contents. Tokens are requested only with `renew_at`, which receives their earliest renewal.
async fn plan(
    context: &Context,
    pod: &Pod,
    volume: &Volume,
    objects: &PodObjects,
    mut renew_at: Option<&mut Option<Timestamp>>,
) -> Result<Setup, PayloadError> {
    let node = &*context.node.load_full();
    if let Some(source) = &volume.empty_dir {
        let setup = match source.medium.as_deref().unwrap_or_default() {
            "" => Setup::Directory,
            "Memory" => Setup::Memory(ownership::memory_bytes(source, pod, node)),
            _huge_pages => return Err(PayloadError::Unsupported("an emptyDir of huge pages")),
        };
        return Ok(setup);
    }

    if let Some(source) = &volume.host_path {
        return Ok(Setup::Host(source.clone()));
    }

    if let Some(source) = &volume.config_map {
        let mode = payload::mode(source.default_mode);
        let optional = source.optional.unwrap_or(false);
        let files = payload::config_map(objects, &source.name, optional, source.items.as_deref(), mode)?;
        return Ok(Setup::Files(files));
    }

    if let Some(source) = &volume.secret {
        let mode = payload::mode(source.default_mode);
        let name = source.secret_name.as_deref().unwrap_or_default();
        let files = payload::secret(objects, name, source.optional.unwrap_or(false), source.items.as_deref(), mode)?;
        return Ok(Setup::Files(files));
    }

    if let Some(source) = &volume.downward_api {
        let mode = payload::mode(source.default_mode);
        let files = payload::downward(pod, source.items.as_deref().unwrap_or_default(), node, mode)?;
        return Ok(Setup::Files(files));
    }

    if let Some(source) = &volume.projected {
        let mode = payload::mode(source.default_mode);
        let mut files = Payload::new();
        for projection in source.sources.iter().flatten() {
            if let Some(projection) = &projection.config_map {
                let optional = projection.optional.unwrap_or(false);
                files.extend(payload::config_map(
                    objects,
                    &projection.name,
                    optional,
                    projection.items.as_deref(),
                    mode,
                )?);
            } else if let Some(projection) = &projection.secret {
                let optional = projection.optional.unwrap_or(false);
                files.extend(payload::secret(objects, &projection.name, optional, projection.items.as_deref(), mode)?);
            } else if let Some(projection) = &projection.downward_api {
                files.extend(payload::downward(pod, projection.items.as_deref().unwrap_or_default(), node, mode)?);
            } else if let Some(projection) = &projection.service_account_token {
                let Some(renew_at) = renew_at.as_deref_mut() else { continue };
                let token =
                    Box::pin(context.tokens.get(pod, projection.audience.as_deref(), projection.expiration_seconds))
                        .await
                        .map_err(|error| PayloadError::Token(error.to_string()))?;
                *renew_at = Some(renew_at.map_or(token.renew_at, |known| known.min(token.renew_at)));
                // As upstream, restrict the token's mode if its user or group is known.
                let owners = Owners::applicable(pod);
                let mode = if owners == Owners::default() { mode } else { 0o600 };
                let data = token.token.clone().into_bytes();
                files.insert(projection.path.clone(), payload::File { data, mode, owner: owners.user });
            } else {
                return Err(PayloadError::Unsupported("this projected source"));
            }
        }

        return Ok(Setup::Files(files));
    }

    Err(PayloadError::Unsupported(kind_of(volume)))
}

fn kind_of(volume: &Volume) -> &'static str {
    if volume.persistent_volume_claim.is_some() {
        "persistentVolumeClaim"
    } else if volume.csi.is_some() {
        "csi"
    } else if volume.ephemeral.is_some() {
        "ephemeral"
    } else if volume.nfs.is_some() {
        "nfs"
    } else {
        "this kind of volume"
    }
}

fn apply(path: &Path, setup: Setup, group: Option<u32>) -> Result<(), String> {
    let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
    match setup {
        Setup::Directory => ownership::create_dir_atomically(path, group).map_err(with_path),
        Setup::Memory(bytes) => {
            ownership::mount_memory(path, bytes, group).map_err(|error| format!("failed to mount tmpfs: {error}"))
        }
        Setup::Files(mut files) => {
            if group.is_some() {
                files.values_mut().for_each(|file| file.mode |= 0o440);
            }
            ownership::create_dir_atomically(path, group)
                .and_then(|()| atomic_writer::write(path, &files))
                .map_err(with_path)
        }
        Setup::Host(source) => check_host_path(path, source.type_.as_deref().unwrap_or_default()),
    }
}

fn check_host_path(path: &Path, kind: &str) -> Result<(), String> {
    let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
    let found = std::fs::metadata(path).ok();
    let is = |test: &dyn Fn(&std::fs::Metadata) -> bool| found.as_ref().is_some_and(test);
    let (fits, what) = match kind {
        "DirectoryOrCreate" => {
            if found.is_none() {
                return std::fs::create_dir_all(path).map_err(with_path);
            }
            (is(&|metadata| metadata.is_dir()), "a directory")
        }
        "FileOrCreate" => {
            if found.is_none() {
                return std::fs::File::create(path).map(drop).map_err(with_path);
            }
            (is(&|metadata| metadata.is_file()), "a file")
        }
        "Directory" => (is(&|metadata| metadata.is_dir()), "a directory"),
        "File" => (is(&|metadata| metadata.is_file()), "a file"),
        "Socket" => (is(&|metadata| metadata.file_type().is_socket()), "a socket file"),
        "CharDevice" => (is(&|metadata| metadata.file_type().is_char_device()), "a character device"),
        "BlockDevice" => (is(&|metadata| metadata.file_type().is_block_device()), "a block device"),
        _ => {
            // Create a missing source directory, as container runtimes do.
            return if found.is_none() { std::fs::create_dir_all(path).map_err(with_path) } else { Ok(()) };
        }
    };
    if fits { Ok(()) } else { Err(format!("hostPath type check failed: {} is not {what}", path.display())) }
}
