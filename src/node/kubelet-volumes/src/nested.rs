//! Mounts inside a ConfigMap, Secret, downward API or projected volume.
//!
//! Such a volume is read-only, so a runtime cannot create mount points in it, and each update replaces its files, which
//! would detach whatever is mounted on them. The outer mount therefore gets a *view*: a copy of the volume that is
//! updated along with it, in which the mount points and their parents are not symlinks.
//!
//! ```text
//!   volumes/nested/<container>/<index of the outer mount>/
//!     ..data, key -> ..data/key      as in the volume
//!     conf/main -> ../..data/conf/main
//!     conf/extra                     a mount point
//! ```
//!
//! No other container sees a view, so a mount point can hide a key of the volume, or hold a file of a Secret. A Wasm
//! guest depends on the latter, because WASI cannot mount a file into a directory.

use std::{
    collections::{BTreeMap, HashMap},
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use cri::v1;
use fs_utils::path::normalize;
use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use kubelet_base::pod::PodExt;

use super::{
    MountError, PodVolumes, SetupError,
    mounts::{container_path, has_sub_path},
    payload::{self, Payload},
    plan::Setup,
    uses::containers,
};

/// A mount of a whole volume, with the mounts directly inside it.
pub(super) struct OuterMount<'a> {
    /// The index in the container's `volumeMounts`.
    pub index: usize,
    mount: &'a VolumeMount,
    /// Each with its path relative to this mount.
    inner: Vec<(&'a VolumeMount, PathBuf)>,
}

/// The contents of a view.
pub(super) struct View {
    files: Payload,
    mount_points: Vec<PathBuf>,
}

impl OuterMount<'_> {
    pub(super) fn view(&self, files: &Payload) -> View {
        View { files: files.clone(), mount_points: self.inner.iter().map(|(_, path)| path.clone()).collect() }
    }
}

impl Setup for View {
    fn apply(self: Box<Self>, path: &Path, group: Option<u32>) -> Result<(), SetupError> {
        payload::write(self.files, path, group, &self.mount_points)
    }
}

impl PodVolumes {
    /// Returns whether all views that a container with these `mounts` needs are prepared.
    pub(super) fn has_views(&self, container: &str, mounts: &[VolumeMount]) -> bool {
        let mut needed = outer_mounts(mounts).filter(|outer| self.is_written_by_kubelet(&outer.mount.name));
        needed.all(|outer| self.views.contains_key(&(container.to_owned(), outer.index)))
    }

    fn is_written_by_kubelet(&self, name: &str) -> bool {
        self.volumes.get(name).is_some_and(|volume| volume.read_only) && !self.external.contains_key(name)
    }
}

/// Returns the mounts of `volume` that have others inside them, each with the name of its container.
pub(super) fn outer_mounts_of<'a>(pod: &'a Pod, volume: &'a str) -> impl Iterator<Item = (&'a str, OuterMount<'a>)> {
    let regular = containers(pod).map(|container| (&container.name, &container.volume_mounts));
    let ephemeral = pod.ephemeral_containers().iter().map(|container| (&container.name, &container.volume_mounts));
    regular.chain(ephemeral).flat_map(move |(container, mounts)| {
        let outer = outer_mounts(mounts.as_deref().unwrap_or_default());
        outer.filter(move |outer| outer.mount.name == volume).map(move |outer| (container.as_str(), outer))
    })
}

/// Replaces the outer volumes in the CRI `mounts` of `container` by their views, and creates the mount points in them.
pub(super) fn use_views(
    container: &Container,
    volumes: &PodVolumes,
    mounts: &mut [v1::Mount],
) -> Result<(), MountError> {
    for outer in outer_mounts(container.volume_mounts.as_deref().unwrap_or_default()) {
        let Some(view) = volumes.views.get(&(container.name.clone(), outer.index)) else { continue };
        for (inner, path) in &outer.inner {
            // An image volume is not in `mounts`, and a deferred volume does not exist. Both are directories.
            let source = position(mounts, inner).map(|index| Path::new(&mounts[index].host_path));
            let file = source.filter(|source| fs::metadata(source).is_ok_and(|metadata| !metadata.is_dir()));
            create_mount_point(&view.join(path), file, volumes.is_written_by_kubelet(&inner.name))
                .map_err(|error| MountError::MountPoint { path: container_path(inner), cause: error.to_string() })?;
        }

        if let Some(index) = position(mounts, outer.mount) {
            mounts[index].host_path = view.to_string_lossy().into_owned();
        }
    }
    Ok(())
}

fn position(mounts: &[v1::Mount], mount: &VolumeMount) -> Option<usize> {
    let path = container_path(mount);
    mounts.iter().position(|mount| mount.container_path == path)
}

/// Creates the mount point for a directory, or for a `file`. A `subPath` file that the kubelet has written never
/// changes, so it is copied.
fn create_mount_point(path: &Path, file: Option<&Path>, is_copied: bool) -> io::Result<()> {
    // The source may have changed since the container's last start.
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir(path)?,
        Ok(_file) => fs::remove_file(path)?,
        Err(_missing) => {}
    }

    match file {
        Some(file) if is_copied => fs::copy(file, path).map(drop),
        Some(_) => fs::write(path, ""),
        None => fs::create_dir(path),
    }
}

fn outer_mounts(mounts: &[VolumeMount]) -> impl Iterator<Item = OuterMount<'_>> {
    let paths: Vec<PathBuf> = mounts.iter().map(|mount| normalize("/", &mount.mount_path)).collect();
    let indices: HashMap<&Path, usize> = paths.iter().map(PathBuf::as_path).zip(0..).collect();

    let mut found = BTreeMap::new();
    for (inner, path) in mounts.iter().zip(&paths) {
        let nearest =
            path.ancestors().skip(1).find_map(|parent| indices.get(parent).zip(path.strip_prefix(parent).ok()));
        let Some((&index, relative)) = nearest else { continue };
        // Names that begin with two dots belong to the atomic writer.
        if !has_sub_path(&mounts[index]) && !relative.as_os_str().as_bytes().starts_with(b"..") {
            let outer = found.entry(index).or_insert(OuterMount { index, mount: &mounts[index], inner: Vec::new() });
            outer.inner.push((inner, relative.to_owned()));
        }
    }
    found.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each outer mount's index with its mount points.
    fn nesting(paths: &[&str]) -> Vec<String> {
        let mount = |path: &&str| VolumeMount { mount_path: (*path).to_owned(), ..Default::default() };
        let mounts: Vec<_> = paths.iter().map(mount).collect();
        let describe =
            |outer: OuterMount<'_>| format!("{} {:?}", outer.index, outer.view(&Payload::new()).mount_points);
        outer_mounts(&mounts).map(describe).collect()
    }

    #[test]
    fn mount_point_belongs_to_the_nearest_enclosing_mount() {
        assert_eq!(nesting(&["/a/b/c/d", "a/", "/a/b", "/a/b-c", "/ab"]), [r#"1 ["b", "b-c"]"#, r#"2 ["c/d"]"#]);
    }

    #[test]
    fn mount_point_cannot_leave_the_view_or_replace_its_data() {
        assert_eq!(nesting(&["/a", "/a/../../x", "/a/..data", "/a/b/../c"]), [r#"0 ["c"]"#]);
    }
}
