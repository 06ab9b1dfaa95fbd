//! A Pod's ephemeral storage usage: writable layers, logs and volumes.

use std::collections::HashMap;

use cri::v1;
use fs_utils::DiskUsage;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::{PodExt, pod_directory};

use crate::{
    context::Context,
    pod::observed_pod::{ObservedPod, Phase},
};

/// The ephemeral storage that one Pod uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodDisk {
    /// The writable layer of the running instance plus logs, by container name.
    pub containers: Vec<(String, DiskUsage)>,
    /// The writable layers of all containers, including exited ones.
    pub layers: DiskUsage,
    /// The logs of all containers, as far as they are on the node's filesystem.
    pub logs: DiskUsage,
    /// The volumes in the Pod directory.
    pub volumes: DiskUsage,
}

impl PodDisk {
    /// Measures the usage of `pod` through CRI and by walking its directories.
    pub async fn of(context: &Context, pod: &Pod, observed: &ObservedPod) -> Self {
        let mut disk = Self::default();
        let mut running: HashMap<String, DiskUsage> = HashMap::new();
        for container in &observed.containers {
            let request = v1::ContainerStatsRequest { container_id: container.id.to_string() };
            let stats = context.cri.runtime.clone().container_stats(request).await;
            // A container without stats counts as zero.
            let layer = stats.ok().and_then(|stats| stats.into_inner().stats?.writable_layer).unwrap_or_default();
            let count = |value: Option<v1::UInt64Value>| value.map_or(0, |value| value.value);
            let usage = DiskUsage { bytes: count(layer.used_bytes), inodes: count(layer.inodes_used) };
            disk.layers += usage;
            if container.phase != Phase::Exited {
                *running.entry(container.name.clone()).or_default() += usage;
            }
        }

        let root = &context.config.root_dir;
        let log_dirs = context.pod_logs.existing(pod).into_iter();
        let log_dirs: Vec<_> = log_dirs.map(|dir| (context.pod_logs.is_on_node_fs(&dir), dir)).collect();
        let volumes = pod_directory(root, pod.uid()).join("volumes");
        let names = pod.init_containers().iter().chain(pod.containers()).map(|container| container.name.clone());
        let names: Vec<String> = names.collect();
        let count = move || {
            for name in names {
                let mut usage = running.remove(&name).unwrap_or_default();
                for (is_on_node_fs, dir) in &log_dirs {
                    let logs = DiskUsage::measure(&dir.join(&name));
                    usage += logs;
                    if *is_on_node_fs {
                        disk.logs += logs;
                    }
                }
                disk.containers.push((name, usage));
            }
            disk.volumes = DiskUsage::measure(&volumes);
            disk
        };
        tokio::task::spawn_blocking(count).await.unwrap_or_default()
    }

    /// Returns all that removing the Pod would free.
    pub fn total(&self) -> DiskUsage {
        let mut total = self.volumes;
        total += self.layers;
        total += self.logs;
        total
    }

    /// Returns the usage that counts against the Pod's limit, which excludes the layers of exited containers.
    pub fn limited(&self) -> DiskUsage {
        let mut total = self.volumes;
        self.containers.iter().for_each(|(_, usage)| total += *usage);
        total
    }
}
