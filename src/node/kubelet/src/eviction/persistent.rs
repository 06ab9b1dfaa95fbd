//! The baseline usage of volumes that outlive their Pods: PersistentVolumes and `hostPath` volumes.

use std::{
    collections::{HashMap, HashSet},
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fs_utils::DiskUsage;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use kubelet_volumes::PodVolumes;
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::timeout};

/// How long a Pod's start waits for the first measurement of its volumes. A large volume is measured in the background.
const FIRST_MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(100);
/// Log collectors mount these directories, and other processes fill them.
const HOST_LOGS: [&str; 2] = ["/var/log", "/var/log/containers"];

/// The usage of persistent volumes by path.
pub type VolumeUsage = HashMap<PathBuf, DiskUsage>;

/// The usage of each volume at the node's last baseline, or when it was first mounted after that.
#[derive(Debug, Default)]
pub struct VolumeBaselines(Arc<Mutex<VolumeUsage>>);

impl VolumeBaselines {
    /// Measures the volumes of a starting Pod, so that data which they already hold is not attributed to it.
    pub async fn add(&self, mut paths: Vec<PathBuf>) {
        paths.retain(|path| !self.0.lock().contains_key(path));
        if paths.is_empty() {
            return;
        }

        let baselines = self.0.clone();
        let measuring = spawn_blocking(move || {
            let usage = measure(paths);
            baselines.lock().extend(usage);
        });
        let _ = timeout(FIRST_MEASUREMENT_TIMEOUT, measuring).await;
    }

    /// Returns the baselines.
    pub(super) fn get(&self) -> VolumeUsage {
        self.0.lock().clone()
    }

    /// Replaces the baselines `old` with `new`. Volumes that were added since `old` was read keep theirs.
    pub(super) fn replace(&self, old: &VolumeUsage, new: VolumeUsage) {
        let mut baselines = self.0.lock();
        baselines.retain(|path, _| !old.contains_key(path));
        baselines.extend(new);
    }
}

/// Measures each of `paths` once. This blocks.
pub(super) fn measure(paths: impl IntoIterator<Item = PathBuf>) -> VolumeUsage {
    let paths: HashSet<PathBuf> = paths.into_iter().collect();
    paths.into_iter().map(|path| (path.clone(), DiskUsage::measure(&path))).collect()
}

/// Returns the persistent volumes through which `pod` can fill the filesystem of the kubelet's `root` directory.
/// Directories that contain the node's own files or `logs` are omitted, because their growth says nothing about the
/// Pod.
pub fn writable_volumes([root, logs]: [&Path; 2], pod: &Pod, volumes: &PodVolumes) -> Vec<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_mounted_writable = |name: &str| {
        let containers = pod.init_containers().iter().chain(pod.containers());
        let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
        mounts.any(|mount| mount.name == name && mount.read_only != Some(true))
    };

    let mut paths = Vec::new();
    for (name, volume) in volumes.volumes.iter().filter(|(name, _)| volumes.mount(name).is_none()) {
        let path = &volume.path;
        let is_shared_with_host = [root, logs].iter().any(|dir| path.starts_with(dir) || dir.starts_with(path))
            || HOST_LOGS.iter().any(|dir| path == Path::new(dir));
        if !volume.read_only && !is_shared_with_host && is_mounted_writable(name) && device(path) == device(root) {
            paths.push(path.clone());
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use kubelet_volumes::HostVolume;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_writable_volumes_outside_the_nodes_directories_count() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let root = dir.path().join("kubelet");
        let logs = dir.path().join("logs");
        let paths = [
            ("logs", logs.clone()),
            ("claim", dir.path().join("claim")),
            ("read-only", dir.path().join("read-only")),
            ("empty-dir", root.join("empty-dir")),
            ("host-root", dir.path().to_owned()),
            ("other-filesystem", PathBuf::from("/proc")),
        ];

        let mut volumes = PodVolumes::default();
        let mut mounts = Vec::new();
        for (name, path) in paths {
            fs::create_dir_all(&path).expect("a directory");
            volumes.volumes.insert(name.to_owned(), HostVolume { path, read_only: false });
            mounts.push(json!({"name": name, "mountPath": name, "readOnly": name == "read-only"}));
        }
        let pod = json!({"spec": {"containers": [{"name": "c", "volumeMounts": mounts}]}});
        let pod = serde_json::from_value(pod).expect("a pod");

        assert_eq!(writable_volumes([&root, &logs], &pod, &volumes), [dir.path().join("claim")]);
    }
}
