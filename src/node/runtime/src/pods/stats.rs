//! CRI stats of containers and sandboxes.

use std::{collections::HashMap, convert::Infallible, sync::Arc};

use component_base::rate::{RateWindow, SAMPLE_INTERVAL};
use cri::v1;
use fs_utils::DiskUsage;
use runtime_wasm::Stats;
use tonic::Status;

use super::{Container, Pods, Sandbox, containers::running, table::labels_match, writable_layers::own_layer_dir};
use crate::{
    cri_images::filesystem,
    supervisor,
    worker::protocol::{Query, Report},
    workload::Workload,
};

const USAGE: Query = Query { stats: true, http: false, details: false };

/// A running container, and what its worker reports about it. A Linux container has an empty report.
pub(super) struct Measured {
    pub container: Arc<Container>,
    pub workload: Arc<Workload>,
    pub report: Report,
}

/// The CPU and memory usage of a container.
struct Usage {
    /// Cumulative CPU time in nanoseconds.
    cpu_ns: u64,
    /// Memory usage in bytes, including the page cache.
    memory_bytes: u64,
    /// Memory that cannot be reclaimed immediately, in bytes.
    working_set_bytes: u64,
    /// Anonymous memory in bytes.
    rss_bytes: u64,
    /// Total and major page faults.
    page_faults: [u64; 2],
}

impl Measured {
    fn usage(&self) -> Usage {
        match &*self.workload {
            Workload::Wasm(_) => {
                let Stats { memory_bytes: rss_bytes, code_bytes, .. } = self.report.stats.unwrap_or_default();
                let memory_bytes = rss_bytes.saturating_add(code_bytes);
                let cpu_ns = self.report.cpu_ns;
                Usage { cpu_ns, memory_bytes, working_set_bytes: memory_bytes, rss_bytes, page_faults: [0; 2] }
            }
            Workload::Linux(container) => {
                let usage = container.usage();
                Usage {
                    cpu_ns: usage.cpu_ns,
                    memory_bytes: usage.memory_bytes,
                    working_set_bytes: usage.working_set_bytes,
                    rss_bytes: usage.anonymous_bytes,
                    page_faults: [usage.page_faults, usage.major_page_faults],
                }
            }
        }
    }
}

/// Returns those of `containers` that are running, except if their worker does not respond.
pub(super) async fn measure(containers: Vec<Arc<Container>>, query: Query) -> Vec<Measured> {
    let with_workload = |container: Arc<Container>| Some((running(&container).ok()?, container));
    let running = Vec::from_iter(containers.into_iter().filter_map(with_workload));
    let handles = Vec::from_iter(running.iter().filter_map(|(workload, _)| workload.wasm().cloned()));
    let mut reports = supervisor::report(handles, query).await;

    let measured = running.into_iter().filter_map(|(workload, container)| {
        let report = if workload.wasm().is_some() { reports.remove(container.id())? } else { Report::default() };
        Some(Measured { container, workload, report })
    });
    measured.collect()
}

impl Pods {
    /// Samples the CPU usage of all containers periodically, so that stats calls can report a rate.
    pub async fn sample_cpu_usage(&self) -> Infallible {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let containers: Vec<_> = self.table.lock().containers.values().cloned().collect();
            for measured in measure(containers, Query::default()).await {
                let now = self.now();
                let cpu_ns = measured.usage().cpu_ns;
                measured.container.cpu_samples.lock().get_or_insert(RateWindow::new(now, cpu_ns)).add(now, cpu_ns);
            }
        }
    }

    /// Returns the CPU and memory stats of a container. One that is not running has only its attributes.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn container_stats(&self, id: &str) -> Result<v1::ContainerStats, Status> {
        let container = self.container(id)?;
        Ok(match measure(vec![container.clone()], USAGE).await.first() {
            Some(measured) => self.to_cri_stats(measured),
            None => v1::ContainerStats { attributes: Some(attributes(&container)), ..Default::default() },
        })
    }

    /// Measures a container's writable layer. This walks its files, so the list calls omit it.
    ///
    /// # Errors
    /// Fails if the container does not exist.
    pub async fn writable_layer_usage(self: Arc<Self>, id: &str) -> Result<Option<v1::FilesystemUsage>, Status> {
        let container = self.container(id)?;
        let dir = self.records.container_dir(container.sandbox.id(), container.id());
        let guest_dir = self.records.guest_dir(container.id());
        let walk = move || {
            let dir = own_layer_dir(&container).unwrap_or_else(|| if guest_dir.exists() { guest_dir } else { dir });
            filesystem(self.dir(), DiskUsage::measure(&dir), self.now())
        };
        let measured = tokio::task::spawn_blocking(walk).await;
        measured.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    /// Returns the stats of all running containers that match `filter`.
    pub async fn list_container_stats(&self, filter: &v1::ContainerStatsFilter) -> Vec<v1::ContainerStats> {
        let selector = &filter.label_selector;
        let containers = self.table.lock().select_containers(&filter.id, &filter.pod_sandbox_id, selector);
        let measured = measure(containers, USAGE).await;
        let stats = measured.iter().map(|measured| self.to_cri_stats(measured));
        stats.filter(|stats| stats.attributes.as_ref().is_some_and(|it| labels_match(selector, &it.labels))).collect()
    }

    /// Returns the summed stats of a sandbox's containers.
    ///
    /// # Errors
    /// Fails if the sandbox does not exist.
    pub async fn sandbox_stats(&self, id: &str) -> Result<v1::PodSandboxStats, Status> {
        let sandbox = self.sandbox(id)?;
        let measured = measure(self.containers_in(&sandbox), USAGE).await;
        Ok(self.sum(&sandbox, measured.iter().map(|measured| self.to_cri_stats(measured)).collect()))
    }

    /// Returns the stats of all ready sandboxes that match `filter`.
    pub async fn list_sandbox_stats(&self, filter: &v1::PodSandboxStatsFilter) -> Vec<v1::PodSandboxStats> {
        let selector = &filter.label_selector;
        let mut sandboxes = self.select_sandboxes(&filter.id, selector);
        sandboxes.retain(|sandbox| sandbox.is_ready());
        let containers = Vec::from_iter(sandboxes.iter().flat_map(|sandbox| self.containers_in(sandbox)));
        let measured = measure(containers, USAGE).await;

        let mut by_sandbox: HashMap<&str, Vec<v1::ContainerStats>> = HashMap::new();
        for measured in &measured {
            by_sandbox.entry(measured.container.sandbox.id()).or_default().push(self.to_cri_stats(measured));
        }
        let stats =
            sandboxes.iter().map(|sandbox| self.sum(sandbox, by_sandbox.remove(sandbox.id()).unwrap_or_default()));
        stats.filter(|stats| stats.attributes.as_ref().is_some_and(|it| labels_match(selector, &it.labels))).collect()
    }

    fn to_cri_stats(&self, measured: &Measured) -> v1::ContainerStats {
        let container = &measured.container;
        let usage = measured.usage();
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

    fn sum(&self, sandbox: &Sandbox, containers: Vec<v1::ContainerStats>) -> v1::PodSandboxStats {
        let add = |of: fn(&v1::ContainerStats) -> Option<u64>| {
            number(containers.iter().filter_map(of).fold(0, u64::saturating_add))
        };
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
