//! A Pod's ephemeral storage usage: writable layers, logs and volumes.

use std::collections::HashMap;

use cri::v1;
use fs_utils::DiskUsage;
use k8s_openapi::api::core::v1::Pod;

use crate::{
    context::Context,
    pod::{
        config::{log_directory, pod_directory},
        observed_pod::ObservedPod,
        traits::PodExt,
    },
};

/// The ephemeral storage that one Pod uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodDisk {
    /// Writable layer plus logs, by container name.
    pub containers: Vec<(String, DiskUsage)>,
    /// The volumes in the Pod directory.
    pub volumes: DiskUsage,
}

impl PodDisk {
    /// Measures the usage of `pod` through CRI and by walking its directories.
    pub async fn of(context: &Context, pod: &Pod, observed: &ObservedPod) -> Self {
        let mut layers: HashMap<String, DiskUsage> = HashMap::new();
        for container in observed.alive() {
            let request = v1::ContainerStatsRequest { container_id: container.id.clone() };
            let stats = context.cri.runtime.clone().container_stats(request).await;
            // A container that has just exited has no stats and counts as zero.
            let layer = stats.ok().and_then(|stats| stats.into_inner().stats?.writable_layer).unwrap_or_default();
            let count = |value: Option<v1::UInt64Value>| value.map_or(0, |value| value.value);
            let usage = DiskUsage { bytes: count(layer.used_bytes), inodes: count(layer.inodes_used) };
            *layers.entry(container.name.clone()).or_default() += usage;
        }

        let root = &context.config.root_dir;
        let (logs, volumes) = (log_directory(root, pod), pod_directory(root, pod.uid()).join("volumes"));
        let names = pod.init_containers().iter().chain(pod.containers()).map(|container| container.name.clone());
        let names: Vec<String> = names.collect();
        let count = move || {
            let containers = names.into_iter().map(|name| {
                let mut usage = layers.remove(&name).unwrap_or_default();
                usage += DiskUsage::measure(&logs.join(&name));
                (name, usage)
            });
            Self { containers: containers.collect(), volumes: DiskUsage::measure(&volumes) }
        };
        tokio::task::spawn_blocking(count).await.unwrap_or_default()
    }

    /// Returns the sum over containers and volumes.
    pub fn total(&self) -> DiskUsage {
        let mut total = self.volumes;
        self.containers.iter().for_each(|(_, usage)| total += *usage);
        total
    }
}
