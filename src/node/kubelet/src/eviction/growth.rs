//! Measures how much each Pod's disk usage has grown since a baseline, for [`attribution`](super::attribution).
//!
//! Measuring walks the Pods' directories, so it happens only after the free space has changed substantially.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use fs_utils::DiskUsage;
use futures::{StreamExt, stream};
use kubelet_base::pod::PodExt;
use tokio::task::spawn_blocking;

use super::{
    Pressure, Signal, SignalObserver,
    attribution::Change,
    disk::PodDisk,
    persistent::{self, VolumeUsage, writable_volumes},
    pressure::Observations,
    ranking::Candidate,
    thresholds::Threshold,
};
use crate::{context::Context, pod::worker::Snapshot, pods::Pods};

/// Maximum number of Pods whose disk usage is measured concurrently.
const MAX_CONCURRENT_MEASUREMENTS: usize = 16;

/// Finds the Pods that fill the node's disks.
pub struct GrowthTracker {
    context: Arc<Context>,
    pods: Pods,
    observer: Arc<SignalObserver>,
    /// The disk signals at the baseline.
    signals: Observations,
    /// Ephemeral storage at the baseline, by Pod UID. A Pod that this kubelet started is omitted if it used none.
    usage: HashMap<String, PodDisk>,
    /// Whether `usage` has been measured since the kubelet started.
    is_measured: bool,
}

/// The usage of all evictable Pods.
struct Measurement {
    pods: Vec<PodUsage>,
    volumes: VolumeUsage,
    volume_baselines: VolumeUsage,
}

struct PodUsage {
    snapshot: Snapshot,
    ephemeral: PodDisk,
    volumes: Vec<PathBuf>,
}

impl GrowthTracker {
    /// Creates a tracker without a baseline.
    pub fn new(context: Arc<Context>, pods: Pods, observer: Arc<SignalObserver>) -> Self {
        Self { context, pods, observer, signals: Observations::new(), usage: HashMap::new(), is_measured: false }
    }

    /// Takes a new baseline if the last one is outdated. Call this regularly while no disk threshold is met.
    pub async fn refresh(&mut self, signals: &Observations) {
        // The Pods are not listed yet.
        if self.signals.is_empty() {
            self.signals = signals.clone();
            return;
        }
        if self.is_measured && !self.changes(&self.signals, signals).any(Change::is_baseline_outdated) {
            return;
        }

        // A writer that was active during the measurement would have part of its data in the baseline.
        let measurement = self.measure().await;
        let after = self.observer.observe_disks().await;
        if !self.changes(signals, &after).any(Change::is_baseline_outdated) {
            self.set_baseline(signals.clone(), measurement);
        }
    }

    /// Returns the Pods whose writes have made the node meet `threshold`.
    pub async fn writers(&mut self, threshold: &Threshold, signals: &Observations) -> Vec<Candidate> {
        let signal = threshold.signal;
        for (signal, observation) in signals {
            self.signals.entry(*signal).or_insert(*observation);
        }
        let Some(change) = change(threshold, &self.signals, signals) else { return Vec::new() };
        if self.is_measured && !change.may_have_writer() {
            return Vec::new();
        }

        let measurement = self.measure().await;
        let scope = Scope::of(signal, self.observer.has_image_disk().await);
        let growth: Vec<i64> =
            measurement.pods.iter().map(|pod| self.growth(scope, change, pod, &measurement)).collect();
        let writers = change.writers(&growth).into_iter().map(|index| scope.candidate(&measurement, index));
        let writers: Vec<Candidate> = writers.collect();

        // Space that another process has taken must not hide the next writer.
        let needs_baseline = change.is_external(&growth) || !self.is_measured && !measurement.pods.is_empty();
        if writers.is_empty() && needs_baseline {
            self.set_baseline(signals.clone(), measurement);
        }
        writers
    }

    /// Takes a baseline after an eviction, so that the evicted Pod's persistent data is not attributed to the others.
    pub async fn reset(&mut self) {
        let signals = self.observer.observe_disks().await;
        let measurement = self.measure().await;
        self.set_baseline(signals, measurement);
    }

    fn growth(&self, scope: Scope, change: Change, pod: &PodUsage, measurement: &Measurement) -> i64 {
        let used = scope.ephemeral(&pod.ephemeral);
        let mut growth = match self.usage.get(pod.snapshot.pod.uid()) {
            Some(baseline) => used - scope.ephemeral(baseline),
            // The Pod ran before this kubelet, so only a large usage suggests that it has filled the disk.
            None if pod.snapshot.is_adopted && used < change.threshold => 0,
            None => used,
        };

        for path in &pod.volumes {
            if let Some((now, baseline)) = measurement.volumes.get(path).zip(measurement.volume_baselines.get(path)) {
                growth = growth.saturating_add(scope.persistent(*now) - scope.persistent(*baseline));
            }
        }
        growth
    }

    fn changes<'a>(&'a self, before: &'a Observations, now: &'a Observations) -> impl Iterator<Item = Change> + 'a {
        let thresholds = self.context.config.options.eviction.thresholds.iter();
        let disks = thresholds.filter(|threshold| threshold.signal.pressure() == Pressure::Disk);
        disks.filter_map(move |threshold| change(threshold, before, now))
    }

    fn set_baseline(&mut self, signals: Observations, measurement: Measurement) {
        self.context.volume_baselines.replace(&measurement.volume_baselines, measurement.volumes);
        self.usage = HashMap::new();
        for PodUsage { snapshot, ephemeral, .. } in measurement.pods {
            if snapshot.is_adopted || ephemeral.total() != DiskUsage::default() {
                self.usage.insert(snapshot.pod.uid().to_owned(), ephemeral);
            }
        }
        self.signals = signals;
        self.is_measured = true;
    }

    async fn measure(&self) -> Measurement {
        let volume_baselines = self.context.volume_baselines.get();
        // Pods in a crash loop or in their termination grace period count too.
        let mut snapshots = self.pods.all();
        snapshots.retain(|snapshot| !snapshot.is_terminal() && !snapshot.pod.is_critical());

        let measuring = stream::iter(snapshots).map(|snapshot| measure_pod(self.context.clone(), snapshot));
        let pods: Vec<PodUsage> = measuring.buffer_unordered(MAX_CONCURRENT_MEASUREMENTS).collect().await;

        let paths: Vec<PathBuf> = pods.iter().flat_map(|pod| pod.volumes.clone()).collect();
        let volumes = spawn_blocking(move || persistent::measure(paths)).await.unwrap_or_default();
        Measurement { pods, volumes, volume_baselines }
    }
}

async fn measure_pod(context: Arc<Context>, snapshot: Snapshot) -> PodUsage {
    let ephemeral = PodDisk::of(&context, &snapshot.pod, &snapshot.observed).await;
    let node_dirs = [context.config.root_dir.as_path(), context.pod_logs.dir()];
    let volumes = snapshot.volumes.as_ref().map(|volumes| writable_volumes(node_dirs, &snapshot.pod, volumes));
    PodUsage { snapshot, ephemeral, volumes: volumes.unwrap_or_default() }
}

fn change(threshold: &Threshold, baseline: &Observations, now: &Observations) -> Option<Change> {
    let now = now.get(&threshold.signal)?;
    Some(Change {
        capacity: now.capacity,
        threshold: threshold.min_available(now.capacity),
        available_at_baseline: baseline.get(&threshold.signal)?.available,
        available: now.available,
    })
}

/// The part of a Pod's usage that affects one signal.
#[derive(Debug, Clone, Copy)]
struct Scope {
    counts_inodes: bool,
    has_layers: bool,
    has_logs_and_volumes: bool,
}

impl Scope {
    fn of(signal: Signal, has_image_disk: bool) -> Self {
        let is_image_fs = matches!(signal, Signal::ImageFs | Signal::ImageFsInodes);
        Self {
            counts_inodes: matches!(signal, Signal::NodeFsInodes | Signal::ImageFsInodes),
            has_layers: is_image_fs || !has_image_disk,
            has_logs_and_volumes: !is_image_fs || !has_image_disk,
        }
    }

    fn quantity(self, usage: DiskUsage) -> i64 {
        i64::try_from(if self.counts_inodes { usage.inodes } else { usage.bytes }).unwrap_or(i64::MAX)
    }

    fn persistent(self, usage: DiskUsage) -> i64 {
        if self.has_logs_and_volumes { self.quantity(usage) } else { 0 }
    }

    fn ephemeral(self, disk: &PodDisk) -> i64 {
        let mut usage = DiskUsage::default();
        if self.has_layers {
            usage += disk.layers;
        }
        if self.has_logs_and_volumes {
            usage += disk.logs;
            usage += disk.volumes;
        }
        self.quantity(usage)
    }

    fn candidate(self, measurement: &Measurement, index: usize) -> Candidate {
        let PodUsage { snapshot, ephemeral, volumes } = &measurement.pods[index];
        let volumes = volumes.iter().filter_map(|path| measurement.volumes.get(path));
        let used = volumes.fold(self.ephemeral(ephemeral), |used, usage| used.saturating_add(self.persistent(*usage)));

        // Upstream's message lists containers only for space.
        let containers = ephemeral.containers.iter().filter(|_| !self.counts_inodes);
        let containers = containers.map(|(name, usage)| (name.clone(), self.quantity(*usage))).collect();
        Candidate { pod: snapshot.pod.clone(), used, containers }
    }
}
