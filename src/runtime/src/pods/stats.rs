//! CRI stats of containers and sandboxes.

use std::{convert::Infallible, sync::Arc};

use component_base::rate::{RateWindow, SAMPLE_INTERVAL};
use cri::v1;
use fs_utils::DiskUsage;
use tonic::Status;

use super::{Container, Pods, Sandbox, containers::running, table::labels_match};
use crate::{cri_images::filesystem, workload::Usage};

impl Pods {
    /// Samples the CPU usage of all containers periodically, so that stats calls can report a rate.
    pub async fn sample_cpu_usage(&self) -> Infallible {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let containers: Vec<_> = self.table.lock().containers.values().cloned().collect();
            for container in containers {
                if let Ok(workload) = running(&container) {
                    let (now, cpu_samples) = (self.now(), workload.cpu_ns());
                    container.cpu_samples.lock().get_or_insert(RateWindow::new(now, cpu_samples)).add(now, cpu_samples);
                }
            }
        }
    }

    /// Returns the CPU and memory stats of a container. One that is not running has only its attributes.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub fn container_stats(&self, id: &str) -> Result<v1::ContainerStats, Status> {
        let container = self.container(id)?;
        Ok(match running(&container) {
            Ok(workload) => self.to_cri_stats(&container, workload.usage()),
            Err(_) => v1::ContainerStats { attributes: Some(attributes(&container)), ..Default::default() },
        })
    }

    /// Measures a container's writable layer. This walks its files, so the list calls omit it.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn writable_layer_usage(self: Arc<Self>, id: &str) -> Result<Option<v1::FilesystemUsage>, Status> {
        let container = self.container(id)?;
        let dir = self.records.container_dir(container.sandbox.id(), container.id());
        let measure = move || filesystem(self.dir(), DiskUsage::measure(&dir), self.now());
        let measured = tokio::task::spawn_blocking(measure).await;
        measured.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    /// Returns the stats of all running containers that match `filter`.
    pub fn list_container_stats(&self, filter: &v1::ContainerStatsFilter) -> Vec<v1::ContainerStats> {
        let selector = &filter.label_selector;
        let containers = self.table.lock().select_containers(&filter.id, &filter.pod_sandbox_id, selector);
        let stats = containers.iter().filter_map(|container| self.stats_if_running(container));
        stats.filter(|stats| stats.attributes.as_ref().is_some_and(|it| labels_match(selector, &it.labels))).collect()
    }

    /// Returns the summed stats of a sandbox's containers.
    ///
    /// # Errors
    /// Fails if the sandbox does not exist.
    pub fn sandbox_stats(&self, id: &str) -> Result<v1::PodSandboxStats, Status> {
        self.sandbox(id).map(|sandbox| self.sum(&sandbox))
    }

    /// Returns the stats of all ready sandboxes that match `filter`.
    pub fn list_sandbox_stats(&self, filter: &v1::PodSandboxStatsFilter) -> Vec<v1::PodSandboxStats> {
        let selector = &filter.label_selector;
        let sandboxes = self.select_sandboxes(&filter.id, selector);
        let stats = sandboxes.iter().filter(|sandbox| sandbox.is_ready()).map(|sandbox| self.sum(sandbox));
        stats.filter(|stats| stats.attributes.as_ref().is_some_and(|it| labels_match(selector, &it.labels))).collect()
    }

    fn stats_if_running(&self, container: &Container) -> Option<v1::ContainerStats> {
        Some(self.to_cri_stats(container, running(container).ok()?.usage()))
    }

    fn to_cri_stats(&self, container: &Container, usage: Usage) -> v1::ContainerStats {
        let now = self.now();
        let rate =
            container.cpu_samples.lock().get_or_insert(RateWindow::new(now, usage.cpu_ns)).rate(now, usage.cpu_ns);
        let limit = container.resources.lock().as_ref().map_or(0, |resources| resources.memory_limit_in_bytes);
        let limit = u64::try_from(limit).ok().filter(|limit| *limit > 0);
        v1::ContainerStats {
            attributes: Some(attributes(container)),
            cpu: Some(v1::CpuUsage {
                timestamp: now,
                usage_core_nano_seconds: number(usage.cpu_ns),
                usage_nano_cores: rate.and_then(number),
            }),
            memory: Some(v1::MemoryUsage {
                timestamp: now,
                working_set_bytes: number(usage.working_set_bytes),
                usage_bytes: number(usage.memory_bytes),
                rss_bytes: number(usage.rss_bytes),
                available_bytes: limit.and_then(|limit| number(limit.saturating_sub(usage.working_set_bytes))),
                page_faults: number(usage.page_faults[0]),
                major_page_faults: number(usage.page_faults[1]),
            }),
            ..Default::default()
        }
    }

    fn sum(&self, sandbox: &Sandbox) -> v1::PodSandboxStats {
        let containers: Vec<_> =
            self.containers_in(sandbox).iter().filter_map(|container| self.stats_if_running(container)).collect();
        let add = |of: fn(&v1::ContainerStats) -> Option<u64>| number(containers.iter().filter_map(of).sum());
        let cpu = v1::CpuUsage {
            timestamp: self.now(),
            usage_core_nano_seconds: add(|stats| Some(stats.cpu.as_ref()?.usage_core_nano_seconds?.value)),
            usage_nano_cores: add(|stats| Some(stats.cpu.as_ref()?.usage_nano_cores?.value)),
        };

        let memory = add(|stats| Some(stats.memory.as_ref()?.working_set_bytes?.value));
        let memory = v1::MemoryUsage {
            timestamp: self.now(),
            working_set_bytes: memory,
            usage_bytes: memory,
            rss_bytes: memory,
            ..Default::default()
        };

        let config = sandbox.record.config();
        v1::PodSandboxStats {
            attributes: Some(v1::PodSandboxAttributes {
                id: sandbox.id().to_owned(),
                metadata: config.metadata,
                labels: config.labels,
                annotations: config.annotations,
            }),
            linux: Some(v1::LinuxPodSandboxStats {
                cpu: Some(cpu),
                memory: Some(memory),
                containers,
                ..Default::default()
            }),
            windows: None,
        }
    }
}

fn attributes(container: &Container) -> v1::ContainerAttributes {
    let status = container.record.status();
    v1::ContainerAttributes {
        id: status.id,
        metadata: status.metadata,
        labels: status.labels,
        annotations: status.annotations,
    }
}

fn number(value: u64) -> Option<v1::UInt64Value> {
    Some(v1::UInt64Value { value })
}
