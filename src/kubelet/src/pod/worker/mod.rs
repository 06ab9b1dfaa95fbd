//! The per-Pod worker.
//!
//! ```text
//!   API server ─┐                    ┌─ operations: sandbox, volumes, images, start, stop, status
//!   runtime  ───┼─► mailbox ─► sync ─┤
//!   probes   ───┘       ▲            └─ the time of the next sync
//!                       └── operation results
//! ```
//!
//! A sync examines the current state, decides with [`compute_pod_actions`](super::actions), and spawns the necessary
//! operations without waiting for them. At most one operation of a kind runs per target, and each result triggers
//! another sync. Input is handled while operations run, so a deletion aborts them immediately.

mod admission;
mod disk;
mod hooks;
mod mailbox;
mod network_policy;
mod probes;
mod resize;
mod status;
mod sync;
mod termination;

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Pod, PodStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tracing::{Instrument, Span};

pub use admission::AdmissionResult;
pub use mailbox::{Eviction, Mailbox, RuntimeUpdate};

use self::{disk::Disk, network_policy::Enforcement, probes::ProbeTask, resize::Resize, termination::Stage};
use super::{
    objects::{PodObjects, References},
    observed_pod::{ObservedPod, Phase},
    operations::{self, ObjectWatches, OperationResult},
    traits::PodExt,
};
use crate::{
    context::Context,
    probes::Results,
    status::{WaitingReason, WriteBackoff},
    volumes::PodVolumes,
};

/// The state of a Pod as published to the rest of the kubelet.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The API object with the kubelet's latest computed status.
    pub pod: Arc<Pod>,
    /// The state in the runtime.
    pub observed: Arc<ObservedPod>,
}

/// Drives one Pod from admission to cleanup.
pub struct Worker {
    context: Arc<Context>,
    mailbox: Arc<Mailbox>,
    snapshot: watch::Sender<Snapshot>,
    pod: Arc<Pod>,
    observed: ObservedPod,
    /// IDs of containers that were running before this kubelet started.
    adopted: HashSet<String>,
    /// IDs of containers abandoned before they ran. The exit events caused by removing them are ignored.
    abandoned: HashSet<String>,
    results: Results,
    probes: HashMap<String, Vec<ProbeTask>>,
    references: References,
    watched: Arc<ObjectWatches>,
    operations: JoinSet<OperationResult>,
    stage: Stage,
    sandbox: Sandbox,
    enforcement: Option<Enforcement>,
    volumes: Volumes,
    disk: Disk,
    objects: Arc<PodObjects>,
    images: HashMap<String, Image>,
    starting: HashSet<String>,
    /// Names of containers whose last start was interrupted by a runtime crash.
    interrupted: HashSet<String>,
    killing: HashSet<String>,
    /// Names of containers that were stopped for a restart and have not started again yet.
    restarting: HashSet<String>,
    /// The earliest retry and the failure count, by container name.
    retries: HashMap<String, (Instant, u32)>,
    waiting: HashMap<String, WaitingReason>,
    resize: Resize,
    /// Whether other Pods must terminate before this one starts.
    awaits_predecessors: bool,
    /// The reason and message if the kubelet itself fails the Pod.
    failure: Option<(Cow<'static, str>, String)>,
    /// Whether the Pod failed admission.
    rejected: bool,
    /// The message of the `DisruptionTarget` condition, if the Pod is evicted or preempted.
    disruption: Option<String>,
    /// Whether to remove the Pod's local data once it has terminated, to relieve disk pressure.
    reclaim_requested: bool,
    status: Status,
    first_seen: Timestamp,
    deleted: bool,
}

#[derive(Default)]
struct Sandbox {
    busy: bool,
    not_before: Option<Instant>,
    failures: u32,
}

#[derive(Default)]
struct Volumes {
    busy: bool,
    stale: bool,
    ready: Option<Arc<PodVolumes>>,
    not_before: Option<Instant>,
    failures: u32,
}

enum Image {
    Busy,
    Ready(String),
}

#[derive(Default)]
struct Status {
    busy: bool,
    not_before: Option<Instant>,
    failures: u32,
    /// The patch in flight and the status that it applies to.
    sent: Option<(serde_json::Value, Option<PodStatus>)>,
    write_backoff: WriteBackoff,
    last: Option<PodStatus>,
}

/// The time of the next sync: the earliest of all requested deadlines.
#[derive(Default)]
struct NextSync(Option<Instant>);

impl NextSync {
    fn at(&mut self, deadline: Instant) {
        self.0 = Some(self.0.map_or(deadline, |earliest| earliest.min(deadline)));
    }

    fn after(&mut self, delay: Duration) {
        self.at(Instant::now() + delay);
    }
}

impl Worker {
    /// Creates the worker for `pod`, adopting the containers in `observed`.
    pub fn new(
        context: Arc<Context>,
        pod: Arc<Pod>,
        mut observed: ObservedPod,
        mailbox: Arc<Mailbox>,
        admission: AdmissionResult,
    ) -> Self {
        observed.containers.iter_mut().for_each(|container| container.message_read = container.phase != Phase::Exited);
        let adopted = observed.alive().map(|container| container.id.clone()).collect();
        let (resize, pod) = Resize::restore(&pod);
        if !observed.is_empty() && !pod.is_terminal() {
            context.allocations.allocate(&pod);
        }

        let snapshot = Snapshot { pod: pod.clone(), observed: Arc::new(observed.clone()) };
        let first_seen = context.config.clock.now();
        let mut worker = Self {
            context,
            mailbox,
            snapshot: watch::Sender::new(snapshot),
            pod,
            observed,
            adopted,
            abandoned: HashSet::new(),
            results: Results::default(),
            probes: HashMap::new(),
            references: References::default(),
            watched: Arc::default(),
            operations: JoinSet::new(),
            stage: Stage::Running,
            sandbox: Sandbox::default(),
            enforcement: None,
            volumes: Volumes::default(),
            disk: Disk::default(),
            objects: Arc::default(),
            images: HashMap::new(),
            starting: HashSet::new(),
            interrupted: HashSet::new(),
            killing: HashSet::new(),
            restarting: HashSet::new(),
            retries: HashMap::new(),
            waiting: HashMap::new(),
            resize,
            awaits_predecessors: false,
            failure: None,
            rejected: false,
            disruption: None,
            reclaim_requested: false,
            status: Status::default(),
            first_seen,
            deleted: false,
        };
        worker.apply_admission(admission);
        worker.watch_references();
        worker.restore_probe_results();
        for container in worker.observed.alive() {
            worker.context.rotation.watch(&container.id, &container.log_path);
        }
        worker
    }

    /// Subscribes to the Pod's published state.
    pub fn snapshot(&self) -> watch::Receiver<Snapshot> {
        self.snapshot.subscribe()
    }

    /// Syncs the Pod until it has been removed from the node.
    pub async fn run(mut self) {
        loop {
            let next_sync = self.sync_span().in_scope(|| self.sync());
            if matches!(self.stage, Stage::Removed) {
                return self.release_ips();
            }

            let sleeping = async {
                match next_sync.0 {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                () = self.mailbox.arrived() => {}
                Some(result) = self.operations.join_next() => match result {
                    Ok(result) => self.sync_span().in_scope(|| self.handle_result(result)),
                    Err(error) if error.is_panic() => tracing::error!(%error, pod = self.pod.display(), "pod operation panicked"),
                    Err(_aborted) => {}
                },
                () = sleeping => {}
            }
        }
    }

    /// Creates the tracing span that identifies the Pod during one sync.
    fn sync_span(&self) -> Span {
        tracing::info_span!("sync_pod", namespace = self.pod.namespace(), name = self.pod.name(), uid = self.pod.uid())
    }

    /// Spawns an operation in the span of the current sync, so that its logs identify the Pod.
    fn spawn(&mut self, operation: impl Future<Output = OperationResult> + Send + 'static) {
        self.operations.spawn(operation.in_current_span());
    }

    /// Applies pending input, starts the operations that are due, and publishes the resulting state.
    fn sync(&mut self) -> NextSync {
        let mut next_sync = NextSync::default();
        self.take_mail();
        self.read_termination_messages();
        self.sync_network_policy(&mut next_sync);
        match self.stage {
            Stage::Running => self.sync_running(&mut next_sync),
            _ => self.sync_terminating(&mut next_sync),
        }
        self.manage_probes();
        self.report(&mut next_sync);
        self.publish();
        next_sync
    }

    fn take_mail(&mut self) {
        let mail = self.mailbox.take();
        if let Some(pod) = mail.pod {
            self.update_pod(pod);
        }

        self.deleted |= mail.deleted;
        if mail.manifest_removed {
            let now = self.context.config.clock.now();
            Arc::make_mut(&mut self.pod).metadata.deletion_timestamp.get_or_insert(Time(now));
        }

        self.reclaim_requested |= mail.reclaim_disk;
        if let Some(eviction) = mail.eviction {
            self.evict(eviction);
        }

        for update in mail.runtime_updates {
            match update {
                RuntimeUpdate::Event(event) => self.observed.merge_event(&event, self.stage_is_running()),
                RuntimeUpdate::Listed(observed) => {
                    self.observed.replace(*observed);
                    // The runtime has reconnected. Immediately retry whatever failed while it was down.
                    self.sandbox.not_before = None;
                    self.retries.retain(|_, (_, failures)| *failures > 0);
                }
            }
        }

        self.abandoned.iter().for_each(|id| self.observed.forget_container(id));
        if mail.objects_changed {
            self.volumes.stale = true;
            self.volumes.not_before = None;
        }
    }

    /// Stores a version of the Pod from the API server, unless it is older than the current one.
    fn update_pod(&mut self, pod: Arc<Pod>) {
        let version = |pod: &Pod| pod.metadata.resource_version.as_deref().and_then(|text| text.parse::<u64>().ok());
        if let (Some(old), Some(new)) = (version(&self.pod), version(&pod))
            && new < old
        {
            return;
        }

        let pod = self.with_allocated_resources(pod);
        let labels_changed = pod.metadata.labels != self.pod.metadata.labels;
        let metadata_changed = labels_changed || pod.metadata.annotations != self.pod.metadata.annotations;
        let spec_changed = pod.spec != self.pod.spec;
        self.pod = pod;
        if labels_changed {
            self.report_labels();
        }
        if spec_changed {
            self.watch_references();
            self.resize.record_allocation(&self.pod);
        }

        let uses_downward_api = |pod: &Pod| {
            let volumes = pod.pod_spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
            volumes.iter().any(|volume| {
                volume.downward_api.is_some()
                    || volume
                        .projected
                        .iter()
                        .flat_map(|p| p.sources.iter().flatten())
                        .any(|s| s.downward_api.is_some())
            })
        };
        if metadata_changed && uses_downward_api(&self.pod) {
            self.volumes.stale = true;
        }
    }

    fn watch_references(&mut self) {
        let references = References::of(&self.pod);
        if references == self.references {
            return;
        }

        let namespace = self.pod.namespace();
        let wake = || {
            let mailbox = self.mailbox.clone();
            let wake: crate::object_cache::Wake = Arc::new(move || mailbox.objects_changed());
            wake
        };

        let (maps, secrets) = (&self.context.config_maps, &self.context.secrets);
        self.watched = Arc::new(ObjectWatches {
            config_maps: references
                .config_maps
                .iter()
                .map(|name| (name.clone(), maps.subscribe(namespace, name, wake())))
                .collect(),
            secrets: references
                .secrets
                .iter()
                .map(|name| (name.clone(), secrets.subscribe(namespace, name, wake())))
                .collect(),
        });

        self.references = references;
        self.volumes.stale = self.volumes.busy;

        // The next container to start may need the new objects.
        self.volumes.ready = None;
    }

    fn handle_result(&mut self, result: OperationResult) {
        match result {
            OperationResult::Sandbox(outcome) => {
                self.sandbox.busy = false;
                match outcome {
                    Ok(sandbox) => {
                        self.sandbox.failures = 0;
                        self.observed.merge_sandbox(sandbox);
                    }
                    Err(status) => {
                        let delay =
                            operations::sandbox_failed(&self.context, &self.pod, &status, self.sandbox.failures);
                        self.sandbox.failures += 1;
                        self.sandbox.not_before = Some(Instant::now() + delay);
                    }
                }
            }
            OperationResult::NetworkPolicy(sandbox_id, outcome) => {
                self.on_network_policy_enforced(&sandbox_id, outcome)
            }
            OperationResult::Volumes(objects, outcome) => self.on_volumes_prepared(objects, outcome),
            OperationResult::Image(name, outcome) => self.on_image_pulled(name, outcome),
            OperationResult::Started(name, outcome) => self.on_container_started(name, outcome),
            OperationResult::Stopped(id, outcome) => {
                self.killing.remove(&id);
                match outcome {
                    Ok(Some(container)) => {
                        self.observed.merge_container(container);
                    }
                    Ok(None) => self.observed.forget_container(&id),
                    Err(status) => {
                        tracing::warn!(%status, pod = self.pod.display(), "failed to stop container");
                    }
                }
            }
            OperationResult::DiskMeasured(exceeded, elapsed) => self.on_disk_measured(exceeded, elapsed),
            OperationResult::Resized(resized) => self.on_resized(resized),
            OperationResult::Killed(outcome) => self.on_pod_killed(outcome),
            OperationResult::StaleContainerRemoved(name) => _ = self.starting.remove(&name),
            OperationResult::GarbageCollected => {}
            OperationResult::PredecessorsTerminated => self.awaits_predecessors = false,
            OperationResult::DiskReclaimed(outcome) => self.on_disk_reclaimed(outcome),
            OperationResult::Status(outcome) => self.on_status_patched(outcome),
            OperationResult::Deleted(outcome) => self.on_pod_deleted(outcome),
            OperationResult::Removed(outcome) => self.on_pod_removed(outcome),
        }
    }

    fn stage_is_running(&self) -> bool {
        matches!(self.stage, Stage::Running)
    }

    fn publish(&self) {
        self.snapshot.send_if_modified(|snapshot| {
            let new_observed = *snapshot.observed != self.observed;
            if new_observed {
                snapshot.observed = Arc::new(self.observed.clone());
            }

            let status = self.status.last.as_ref();
            let new_pod = status.is_some() && snapshot.pod.status.as_ref() != status
                || snapshot.pod.metadata != self.pod.metadata
                || snapshot.pod.spec != self.pod.spec;
            if new_pod {
                let pod = Pod { status: status.cloned().or_else(|| self.pod.status.clone()), ..(*self.pod).clone() };
                snapshot.pod = Arc::new(pod);
            }
            new_observed || new_pod
        });
    }

    /// Reads the termination messages of newly exited containers.
    fn read_termination_messages(&mut self) {
        for container in &mut self.observed.containers {
            if container.phase == Phase::Exited && !container.message_read {
                container.message_read = true;
                if let Some(message) = crate::logs::termination_message(container) {
                    container.message = message;
                }
            }
        }
    }
}
