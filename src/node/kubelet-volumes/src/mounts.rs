//! Builds a container's CRI mounts and devices from its Pod's volumes.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    os::unix::fs::PermissionsExt,
    path::{Component, Path, PathBuf},
};

use cri::v1;
use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use k8s_openapi::api::core::v1::{Container, VolumeMount};
use kubelet_base::expansion::expand;
use mount_utils::subpath::{escape_error, subpath_host_path, volume_host_path};
use rustix::{fs::OFlags, io::Errno};

use super::{PodVolumes, atomic_writer, nested};

/// An invalid or unusable volume mount.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    /// The Pod has no volume with this name.
    #[error("cannot find volume \"{0}\" to mount into container \"{1}\"")]
    NoVolume(String, String),
    /// A block volume is mounted as a filesystem.
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    NotFilesystem(String),
    /// A filesystem volume is mapped as a device.
    #[error("volume {0} has volumeMode Filesystem, but is specified in volumeDevices")]
    NotBlock(String),
    /// The subPath escapes the volume.
    #[error("subPath \"{0}\" must not be absolute or contain \"..\"")]
    InvalidSubPath(String),
    /// `subPathExpr` references variables that are unset or empty.
    #[error("missing value for {0}")]
    NoValue(String),
    /// Recursive read-only mounts are supported only with Coracle's runtime.
    #[error("volume \"{0}\" requested recursive read-only mode, but it is not supported by the runtime")]
    NotRecursive(String),
    /// The mount point inside another volume could not be created.
    #[error("failed to create mount point {path}: {cause}")]
    MountPoint {
        /// The path in the container.
        path: String,
        /// The underlying error.
        cause: String,
    },
    /// The subPath could not be resolved or created.
    #[error("failed to prepare subPath for volumeMount \"{mount}\" of container \"{container}\": {cause}")]
    SubPath {
        /// The volume name.
        mount: String,
        /// The container name.
        container: String,
        /// The underlying error.
        cause: String,
    },
}

/// Builds the mounts of `container` for the named runtime, expanding `subPathExpr` from `environment`.
pub fn mounts(
    container: &Container,
    volumes: &PodVolumes,
    environment: &[(String, String)],
    runtime_name: &str,
) -> Result<Vec<v1::Mount>, MountError> {
    let mut result = Vec::new();
    let is_image = |mount: &&VolumeMount| volumes.images.contains_key(&mount.name);
    for mount in container.volume_mounts.iter().flatten().filter(|mount| !is_image(mount)) {
        if volumes.external.get(&mount.name).is_some_and(|volume| volume.is_block) {
            return Err(MountError::NotFilesystem(mount.name.clone()));
        }

        let volume = volumes
            .volumes
            .get(&mount.name)
            .ok_or_else(|| MountError::NoVolume(mount.name.clone(), container.name.clone()))?;
        let sub_path = sub_path(mount, environment)?;
        let recursive_read_only = is_recursive_read_only(mount, runtime_name);
        if mount.recursive_read_only.as_deref() == Some("Enabled") && !recursive_read_only {
            return Err(MountError::NotRecursive(mount.name.clone()));
        }

        let host_path = if sub_path.is_empty() {
            volume_host_path(&volume.path)
        } else {
            resolve_sub_path(&volume.path, &sub_path)?.map_err(|error| MountError::SubPath {
                mount: mount.name.clone(),
                container: container.name.clone(),
                cause: error.to_string(),
            })?
        };

        result.push(v1::Mount {
            container_path: container_path(mount),
            host_path: host_path.to_string_lossy().into_owned(),
            readonly: volume.read_only || mount.read_only.unwrap_or(false),
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => v1::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => v1::MountPropagation::PropagationBidirectional,
                _ => v1::MountPropagation::PropagationPrivate,
            } as i32,
            recursive_read_only,
            ..Default::default()
        });
    }

    nested::use_views(container, volumes, &mut result)?;
    Ok(result)
}

/// Builds the devices for the `volumeDevices` of `container`.
pub fn devices(container: &Container, volumes: &PodVolumes) -> Result<Vec<v1::Device>, MountError> {
    let devices = container.volume_devices.iter().flatten().map(|device| {
        let volume = volumes.external.get(&device.name).filter(|volume| volume.is_block);
        let host = &volume.ok_or_else(|| MountError::NotBlock(device.name.clone()))?.host;
        Ok(v1::Device {
            container_path: device.device_path.clone(),
            host_path: host.path.to_string_lossy().into_owned(),
            permissions: if host.read_only { "r" } else { "mrw" }.to_owned(),
        })
    });
    devices.collect()
}

/// Returns whether the mount's submounts are read-only too (`recursiveReadOnly`).
pub fn is_recursive_read_only(mount: &VolumeMount, runtime_name: &str) -> bool {
    matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible")) && runtime_name == cri::RUNTIME_NAME
}

/// Returns whether only a part of the volume is mounted.
pub(super) fn has_sub_path(mount: &VolumeMount) -> bool {
    [&mount.sub_path, &mount.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty())
}

/// Returns the mount's expanded subPath, or an empty string for the whole volume.
pub fn sub_path(mount: &VolumeMount, environment: &[(String, String)]) -> Result<String, MountError> {
    let missing = RefCell::new(BTreeSet::new());
    let lookup = |name: &str| {
        let known = environment.iter().find(|(known, value)| known == name && !value.is_empty());
        if known.is_none() {
            missing.borrow_mut().insert(name.to_owned());
        }
        known.map(|(_, value)| value.as_str())
    };

    let path = match (mount.sub_path.as_deref(), mount.sub_path_expr.as_deref()) {
        (Some(path), _) if !path.is_empty() => path.to_owned(),
        (_, Some(expression)) => expand(expression, lookup),
        _ => String::new(),
    };
    let missing = Vec::from_iter(missing.into_inner());
    if missing.is_empty() { Ok(path) } else { Err(MountError::NoValue(missing.join(", "))) }
}

/// Returns the absolute mount path in the container.
pub fn container_path(mount: &VolumeMount) -> String {
    if mount.mount_path.starts_with('/') { mount.mount_path.clone() } else { format!("/{}", mount.mount_path) }
}

/// Resolves `sub_path` in `volume`, creating it if it is missing. Symlinks must not escape the volume.
fn resolve_sub_path(volume: &Path, sub_path: &str) -> Result<std::io::Result<PathBuf>, MountError> {
    let plain = |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
    if !Path::new(sub_path).components().all(plain) {
        return Err(MountError::InvalidSubPath(sub_path.to_owned()));
    }

    let find = || {
        let volume = volume.canonicalize()?;
        let part = match volume.join(sub_path).canonicalize() {
            // An absolute symlink is allowed if it resolves to a path inside the volume.
            Ok(found) => {
                let part = found.strip_prefix(&volume).map_err(|_| escape_error())?;
                // An update deletes the previous version, so a Wasm container would lose a directory in it.
                let current = found.is_dir().then(|| atomic_writer::through_current(&volume, part)).flatten();
                current.unwrap_or_else(|| part.to_owned())
            }
            Err(_missing) => PathBuf::from(sub_path),
        };

        let dir = ConfinedDir::open(&volume, Symlinks::Beneath)?;
        match dir.open_at(&part, OFlags::PATH) {
            Ok(_exists) => {}
            Err(Errno::NOENT) => {
                // Use the same permissions as the volume.
                let mode = volume.metadata()?.permissions().mode() & 0o7777;
                dir.create_dir_all(&part, mode)?;
            }
            Err(Errno::XDEV) => return Err(escape_error()),
            Err(errno) => return Err(errno.into()),
        }

        Ok(subpath_host_path(&volume, &part))
    };
    Ok(find())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::HostVolume, *};

    #[test]
    fn sub_path_cannot_escape_volume() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("volume");
        std::fs::create_dir_all(&root).expect("a directory");
        std::os::unix::fs::symlink("/etc", root.join("out")).expect("a link");
        let mut volumes = PodVolumes::default();
        volumes.volumes.insert("data".to_owned(), HostVolume { path: root.clone(), read_only: false });

        let mount = |path: &str| {
            let container = serde_json::from_value(json!({"name": "c", "volumeMounts": [
                {"name": "data", "mountPath": "data", "subPathExpr": path, "readOnly": true}]}))
            .expect("a container");
            mounts(&container, &volumes, &[("POD".to_owned(), "p-1".to_owned())], cri::RUNTIME_NAME)
        };
        let built = mount("logs/$(POD)").expect("a mount");
        assert!(root.join("logs/p-1").is_dir());
        assert_eq!((built[0].container_path.as_str(), built[0].readonly), ("/data", true));
        assert_eq!(mount("$(POD)/$(B)$(A)"), Err(MountError::NoValue("A, B".to_owned())));
        assert!(matches!(mount("../x"), Err(MountError::InvalidSubPath(_))));
        assert!(matches!(mount("out/passwd"), Err(MountError::SubPath { .. })));
        assert!(matches!(mount("out"), Err(MountError::SubPath { .. })));
    }

    #[test]
    fn recursive_read_only_depends_on_runtime_support() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut volumes = PodVolumes::default();
        volumes.volumes.insert("v".to_owned(), HostVolume { path: dir.path().to_owned(), read_only: false });

        let mount = |mode: Option<&str>, runtime: &str| {
            let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode});
            let container = serde_json::from_value(json!({"name": "c", "volumeMounts": [mount]}));
            mounts(&container.expect("a container"), &volumes, &[], runtime).map(|built| built[0].recursive_read_only)
        };

        for (mode, ours, others) in [
            (None, Ok(false), Ok(false)),
            (Some("Disabled"), Ok(false), Ok(false)),
            (Some("IfPossible"), Ok(true), Ok(false)),
            (Some("Enabled"), Ok(true), Err(MountError::NotRecursive("v".to_owned()))),
        ] {
            assert_eq!((mount(mode, cri::RUNTIME_NAME), mount(mode, "containerd")), (ours, others), "{mode:?}");
        }
    }
}
