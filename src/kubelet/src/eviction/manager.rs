//! The eviction manager: monitors the node and reclaims resources when a threshold is met.

use std::{collections::HashMap, sync::Arc, time::Duration};

use cri::v1;
use futures::{StreamExt, stream};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    EVICTED, EvictionSettings, Pressure, Signal, SignalObserver,
    disk::PodDisk,
    pressure::{Observation, Observations, ThresholdTracker},
    ranking::{Candidate, message, rank},
    thresholds::Threshold,
};
use crate::{
    context::Context,
    events::Severity,
    image_gc::ImageGc,
    pod::{
        traits::PodExt,
        worker::{Eviction, Snapshot},
    },
    pods::Pods,
};

/// The upstream eviction monitoring period.
const MONITORING_PERIOD: Duration = Duration::from_secs(10);
/// How long to wait for an evicted Pod to terminate and free its resources before measuring again.
const POD_CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of Pods whose disk usage is measured concurrently.
const MAX_CONCURRENT_MEASUREMENTS: usize = 16;

/// Evicts Pods under node pressure.
pub struct Manager {
    context: Arc<Context>,
    pods: Pods,
    observer: Arc<SignalObserver>,
    images: Arc<ImageGc>,
    tracker: ThresholdTracker,
}

impl Manager {
    /// Creates a manager with the thresholds from the kubelet configuration.
    pub fn new(context: Arc<Context>, pods: Pods, observer: Arc<SignalObserver>, images: Arc<ImageGc>) -> Self {
        let settings: EvictionSettings = context.config.eviction.clone();
        Self { context, pods, observer, images, tracker: ThresholdTracker::new(settings) }
    }

    /// Monitors the node until the task is cancelled.
    pub async fn run(mut self) {
        loop {
            match self.synchronize().await {
                Some(mut evicted) => {
                    let has_terminated = |snapshot: &Snapshot| snapshot.observed.alive().next().is_none();
                    // A closed channel means that the worker has finished, so the Pod has terminated too.
                    let _ = timeout(POD_CLEANUP_TIMEOUT, evicted.wait_for(has_terminated)).await;
                }
                None => sleep(MONITORING_PERIOD).await,
            }
        }
    }

    /// Updates the pressure conditions and evicts at most one Pod, which is returned.
    async fn synchronize(&mut self) -> Option<watch::Receiver<Snapshot>> {
        let observed_signals = self.observer.observe().await;
        let (pressures, due) = self.tracker.update(&observed_signals, Instant::now());
        self.context.pressures.send_if_modified(|known| {
            let changed = *known != pressures;
            *known = pressures;
            changed
        });

        let threshold = due.into_iter().next()?;
        let resource = threshold.signal.resource();
        let message = format!("Attempting to reclaim {resource}");
        self.context.recorder.node(None, Severity::Warning, "EvictionThresholdMet", message);
        if threshold.signal.pressure() == Pressure::Disk && self.reclaim_disk(threshold.signal).await {
            tracing::info!(resource, "reclaimed enough resources without evicting a pod");
            return None;
        }
        self.evict_one(&threshold, &observed_signals).await
    }

    /// Removes terminated Pods' data and unused images. Returns whether all thresholds are now satisfied.
    async fn reclaim_disk(&self, signal: Signal) -> bool {
        self.pods.reclaim_terminated().await;
        let is_for_images = matches!(signal, Signal::ImageFs | Signal::ImageFsInodes);
        if (is_for_images || !self.observer.has_image_disk().await)
            && let Err(error) = self.images.delete_unused().await
        {
            tracing::warn!(error, "failed to delete unused images");
        }
        self.tracker.is_relieved(&self.observer.observe().await)
    }

    async fn evict_one(
        &self,
        threshold: &Threshold,
        observed_signals: &Observations,
    ) -> Option<watch::Receiver<Snapshot>> {
        let mut candidates = self.candidates(threshold.signal).await;
        rank(threshold.signal, &mut candidates);

        let observed_signals: Observation = *observed_signals.get(&threshold.signal)?;
        let evicted = candidates.iter().find_map(|candidate| {
            let message = message(threshold, observed_signals, candidate);
            let eviction = Eviction { reason: EVICTED, message: message.clone(), disruption: message };
            self.pods.evict(candidate.pod.uid(), eviction)
        });
        if evicted.is_some() {
            self.context.metrics.evicted(threshold.signal);
        } else {
            let resource = threshold.signal.resource();
            tracing::debug!(resource, "eviction threshold met but no pod can be evicted");
        }
        evicted
    }

    /// Returns the running non-critical Pods with their usage of the starved resource.
    async fn candidates(&self, signal: Signal) -> Vec<Candidate> {
        let is_evictable = |snapshot: &Snapshot| {
            let pod = &snapshot.pod;
            let has_terminated =
                snapshot.is_terminal() || pod.is_deleted() || snapshot.observed.alive().next().is_none();
            !has_terminated && !pod.is_critical()
        };
        let running: Vec<Snapshot> = self.pods.all().into_iter().filter(is_evictable).collect();
        match signal.pressure() {
            Pressure::Memory => {
                let used = self.memory_used().await;
                let candidates = running.into_iter().map(|Snapshot { pod, observed, .. }| {
                    let usage = observed
                        .alive()
                        .filter_map(|container| Some((container.name.clone(), *used.get(&container.id)?)));
                    let containers: Vec<(String, i64)> = usage.collect();
                    Candidate { pod, used: containers.iter().map(|(_, used)| used).sum(), containers }
                });
                candidates.collect()
            }
            Pressure::Disk => {
                let counts = stream::iter(running).map(|snapshot| self.disk_used(signal, snapshot));
                counts.buffer_unordered(MAX_CONCURRENT_MEASUREMENTS).collect().await
            }
            Pressure::Pids => {
                let used = self.processes().await;
                let candidates = running.into_iter().map(|Snapshot { pod, observed, .. }| {
                    let usage = observed.sandbox().and_then(|sandbox| used.get(&sandbox.id));
                    Candidate { pod, used: usage.copied().unwrap_or(0), containers: Vec::new() }
                });
                candidates.collect()
            }
        }
    }

    /// Returns the memory working set by container ID.
    async fn memory_used(&self) -> HashMap<String, i64> {
        let request = v1::ListContainerStatsRequest { filter: None };
        let response = self.context.cri.runtime.clone().list_container_stats(request).await;
        let stats = response.map(|response| response.into_inner().stats).unwrap_or_default().into_iter();
        let used = stats.filter_map(|stats| Some((stats.attributes?.id, number(stats.memory?.working_set_bytes?))));
        used.collect()
    }

    /// Returns the process count by sandbox ID, if the runtime reports it.
    async fn processes(&self) -> HashMap<String, i64> {
        let request = v1::ListPodSandboxStatsRequest { filter: None };
        let response = self.context.cri.runtime.clone().list_pod_sandbox_stats(request).await;
        let stats = response.map(|response| response.into_inner().stats).unwrap_or_default().into_iter();
        let used = stats.filter_map(|stats| Some((stats.attributes?.id, number(stats.linux?.process?.process_count?))));
        used.collect()
    }

    async fn disk_used(&self, signal: Signal, Snapshot { pod, observed, .. }: Snapshot) -> Candidate {
        let disk = PodDisk::of(&self.context, &pod, &observed).await;
        let total = disk.total();
        let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        if matches!(signal, Signal::NodeFsInodes | Signal::ImageFsInodes) {
            return Candidate { pod, used: signed(total.inodes), containers: Vec::new() };
        }
        let containers = disk.containers.into_iter().map(|(name, usage)| (name, signed(usage.bytes))).collect();
        Candidate { pod, used: signed(total.bytes), containers }
    }
}

fn number(value: v1::UInt64Value) -> i64 {
    i64::try_from(value.value).unwrap_or(i64::MAX)
}
