//! Local storage limits: emptyDir `sizeLimit` and container `ephemeral-storage` limits.

use std::path::PathBuf;

use fs_utils::DiskUsage;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::api::resource::Quantity};
use kubelet_base::{
    pod::PodExt,
    quantity, resources,
    volume_source::{VolumeSource, specified},
};
use kubelet_volumes::PodVolumes;
use runtime_ipc::storage_limits::StorageLimits;

use super::disk::PodDisk;
use crate::{context::Context, pod::observed_pod::ObservedPod};

const STORAGE: &str = "ephemeral-storage";

/// The local storage limits of one Pod.
#[derive(Debug, Clone, Default)]
pub struct Limits {
    volumes: Vec<Volume>,
    /// The Pod's total limit, in bytes and formatted for messages.
    total: Option<(u64, String)>,
    containers: Vec<(String, u64, String)>,
}

#[derive(Debug, Clone)]
struct Volume {
    name: String,
    path: PathBuf,
    limit: u64,
    formatted: String,
}

impl Limits {
    /// Returns the limits of `pod`, if any. Memory-backed volumes are skipped because tmpfs enforces their size.
    pub fn of(pod: &Pod, volumes: &PodVolumes) -> Option<Self> {
        let limited = specified(pod).iter().filter_map(|volume| {
            let VolumeSource::EmptyDir(source) = VolumeSource::of(volume) else { return None };
            if source.medium.as_deref() == Some("Memory") {
                return None;
            }

            let (limit, formatted) = positive(source.size_limit.as_ref()?)?;
            let path = volumes.volumes.get(&volume.name)?.path.clone();
            Some(Volume { name: volume.name.clone(), path, limit, formatted })
        });
        let volumes: Vec<Volume> = limited.collect();

        let containers = pod.containers().iter().filter_map(|container| {
            let limit = container.resources.as_ref()?.limits.as_ref()?.get(STORAGE)?;
            let (limit, formatted) = positive(limit)?;
            Some((container.name.clone(), limit, formatted))
        });
        let containers: Vec<_> = containers.collect();
        if volumes.is_empty() && containers.is_empty() {
            return None;
        }

        let total = if containers.is_empty() { None } else { resources::limits(pod).remove(STORAGE) };
        let total = total.map(|total| (u64::try_from(total.value()).unwrap_or(0), total.canonical()));
        Some(Self { volumes, total, containers })
    }

    /// Returns the limits that the runtime applies to the container `name`. `volumes_dir` holds the Pod's volumes.
    pub fn of_container(self, name: &str, volumes_dir: PathBuf) -> StorageLimits {
        StorageLimits {
            container: self.containers.iter().find(|(container, ..)| container == name).map(|(_, limit, _)| *limit),
            pod: self.total.map(|(limit, _)| (volumes_dir, limit)),
            volumes: self.volumes.into_iter().map(|volume| (volume.path, volume.limit)).collect(),
        }
    }

    /// Measures the Pod's usage and returns the eviction message for the first exceeded limit.
    pub async fn exceeded_message(self, context: &Context, pod: &Pod, observed: &ObservedPod) -> Option<String> {
        let volumes = self.volumes.clone();
        let count = move || volumes.iter().map(|volume| DiskUsage::measure(&volume.path).bytes).collect::<Vec<_>>();
        let volumes = tokio::task::spawn_blocking(count).await.unwrap_or_default();
        // Skip the full measurement if only volumes have limits.
        let disk = if self.total.is_some() { PodDisk::of(context, pod, observed).await } else { PodDisk::default() };
        self.check(&volumes, &disk)
    }

    /// Checks the limits in upstream's order. `volumes` holds the usage of each limited volume.
    fn check(&self, volumes: &[u64], disk: &PodDisk) -> Option<String> {
        let mut exceeded = self.volumes.iter().zip(volumes).filter(|(volume, used)| **used > volume.limit);
        if let Some((Volume { name, formatted, .. }, _)) = exceeded.next() {
            return Some(format!("Usage of EmptyDir volume \"{name}\" exceeds the limit \"{formatted}\". "));
        }

        if let Some((_, formatted)) = self.total.as_ref().filter(|(limit, _)| disk.limited().bytes > *limit) {
            return Some(format!(
                "Pod ephemeral local storage usage exceeds the total limit of containers {formatted}. "
            ));
        }

        let used = |name: &str| {
            disk.containers.iter().find(|(container, _)| container == name).map_or(0, |(_, usage)| usage.bytes)
        };
        let (name, _, formatted) = self.containers.iter().find(|(name, limit, _)| used(name) > *limit)?;
        Some(format!("Container {name} exceeded its local ephemeral storage limit \"{formatted}\". "))
    }
}

/// Returns a limit in bytes along with its original string. Zero means no limit.
fn positive(limit: &Quantity) -> Option<(u64, String)> {
    quantity::positive(limit).map(|bytes| (bytes, limit.0.clone()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kubelet_volumes::HostVolume;
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).expect("a pod")
    }

    #[test]
    fn empty_dir_limit_ignores_symlinks_and_duplicate_hard_links() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("volume");
        fs::create_dir_all(path.join("inner")).expect("a directory");

        let pod = pod(json!({"containers": [{"name": "c"}],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}, {"name": "w", "emptyDir": {}}]}));
        let volume = HostVolume { path: path.clone(), read_only: false };
        let volumes = PodVolumes { volumes: [("v".to_owned(), volume)].into(), ..PodVolumes::default() };
        let limits = Limits::of(&pod, &volumes).expect("is set");
        let exceeded_message = || limits.check(&[DiskUsage::measure(&path).bytes], &PodDisk::default());
        fs::write(dir.path().join("elsewhere"), vec![1; 2 << 20]).expect("a file");
        std::os::unix::fs::symlink(dir.path(), path.join("link")).expect("a link");
        fs::write(path.join("inner/file"), vec![1; 600 << 10]).expect("a file");
        fs::hard_link(path.join("inner/file"), path.join("again")).expect("a link");
        assert_eq!(exceeded_message(), None);

        fs::write(path.join("other"), vec![1; 600 << 10]).expect("a file");
        assert_eq!(exceeded_message().as_deref(), Some("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". "));
    }

    #[test]
    fn container_and_pod_storage_limits_are_enforced() {
        let limited = |name: &str, limit: &str| json!({"name": name, "resources": {"limits": {STORAGE: limit}}});
        let none = pod(json!({"containers": [{"name": "c"}]}));
        assert!(Limits::of(&none, &PodVolumes::default()).is_none(), "a Pod without limits is not measured");

        let pod = pod(json!({"containers": [limited("a", "1Mi"), limited("b", "3Mi")]}));
        let limits = Limits::of(&pod, &PodVolumes::default()).expect("is set");
        let exceeded_message = |a: u64, b: u64, volumes: u64| {
            let usage = |mebibytes: u64| DiskUsage { bytes: mebibytes << 20, inodes: 1 };
            let containers = vec![("a".to_owned(), usage(a)), ("b".to_owned(), usage(b))];
            limits.check(&[], &PodDisk { containers, volumes: usage(volumes), ..PodDisk::default() })
        };
        assert_eq!(exceeded_message(1, 3, 0), None);

        let sum = "Pod ephemeral local storage usage exceeds the total limit of containers 4Mi. ";
        assert_eq!(exceeded_message(1, 1, 3).as_deref(), Some(sum));
        let one = "Container a exceeded its local ephemeral storage limit \"1Mi\". ";
        assert_eq!(exceeded_message(2, 1, 0).as_deref(), Some(one));
    }
}
