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
//!
//! An idle worker holds no timer and no copy of its Pod. [`transition`] paces the workers when many are busy.

mod admission;
mod devices;
mod disk;
mod hooks;
mod mailbox;
mod metrics;
mod network_policy;
mod probes;
mod reclaim;
mod resize;
mod restart_all;
mod snapshot;
mod status;
mod sync;
mod termination;
mod transition;

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::future::OptionFuture;
use jiff::Timestamp;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::Time};
use kubelet_base::{
    object_cache::Wake,
    objects::{PodObjects, References},
    pod::PodExt,
    retry::OPERATION_BACKOFF,
    volume_source::{self, VolumeSource},
};
use kubelet_volumes::PodVolumes;
use tokio::{
    sync::watch,
    task::{JoinError, JoinSet},
    time::Instant,
};
use tracing::{Instrument, Span};

pub use admission::AdmissionResult;
pub use mailbox::{Eviction, Mailbox, RuntimeUpdate};
pub use snapshot::{Observer, Snapshot};

use self::{
    disk::Disk, network_policy::Enforcement, probes::ProbeTask, reclaim::LocalData, resize::Resize, status::Status,
    termination::Stage, transition::Transition,
};
use super::{
    observed_pod::{ObservedContainer, ObservedPod, Phase},
    operations::{self, ObjectWatches, OperationResult},
};
use crate::{backoff::KeyedBackoff, context::Context, probes::Results, status::WaitingReason};

/// Drives one Pod from admission to cleanup.
pub struct Worker {
    context: Arc<Context>,
    mailbox: Arc<Mailbox>,
    snapshot: watch::Sender<Snapshot>,
    pod: Arc<Pod>,
    observed: Arc<ObservedPod>,
    transition: Option<Box<Transition>>,
    /// IDs of containers that were running before this kubelet started.
    adopted: HashSet<String>,
    /// IDs of containers abandoned before they ran. The exit events caused by removing them are ignored.
    abandoned: HashSet<String>,
    results: Results,
    probes: Vec<ProbeTask>,
    watched: Arc<ObjectWatches>,
    operations: JoinSet<OperationResult>,
    /// Since when `operations` has not been empty, and whether the Pod had no containers then.
    busy_since: Option<(Instant, bool)>,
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
    /// The restart backoff, by container name and hash.
    restarts: KeyedBackoff<String>,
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
    local_data: LocalData,
    status: Status,
    first_seen: Timestamp,
    deleted: bool,
}

#[derive(Default)]
struct Sandbox {
    busy: bool,
    /// Set while a Pod with a user namespace starts its first containers.
    counts_start_error: bool,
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
    /// Creates the worker for `pod`, adopting the containers in `observed`. It drops `stale_status` once it has verified or
    /// corrected the Pod's status.
    pub fn new(
        context: Arc<Context>,
        pod: Arc<Pod>,
        mut observed: ObservedPod,
        mailbox: Arc<Mailbox>,
        admission: AdmissionResult,
        stale_status: Option<watch::Receiver<()>>,
    ) -> Box<Self> {
        observed.containers.iter_mut().for_each(|container| container.message_read = container.phase != Phase::Exited);
        let adopted = observed.alive().map(|container| container.id.clone()).collect();
        let (resize, pod) = Resize::restore(&pod);
        if !observed.is_empty() && !pod.is_terminal() {
            context.allocations.allocate(&pod);
        }

        let observed = Arc::new(observed);
        let snapshot = Snapshot::new(pod.clone(), observed.clone());
        let results = snapshot.probes.clone();
        let first_seen = context.config.clock.now();
        let mut worker = Box::new(Self {
            context,
            mailbox,
            snapshot: watch::Sender::new(snapshot),
            pod,
            observed,
            transition: None,
            adopted,
            abandoned: HashSet::new(),
            results,
            probes: Vec::new(),
            watched: Arc::default(),
            operations: JoinSet::new(),
            busy_since: None,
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
            restarts: KeyedBackoff::default(),
            waiting: HashMap::new(),
            resize,
            awaits_predecessors: false,
            failure: None,
            rejected: false,
            disruption: None,
            reclaim_requested: false,
            local_data: LocalData::Present,
            status: Status::new(stale_status),
            first_seen,
            deleted: false,
        });
        worker.begin_transition(transition::Kind::Start);
        worker.apply_admission(admission);
        worker.adopt_devices();
        worker.watch_references();
        worker.restore_probe_results();
        worker.context.pod_logs.adopt(&worker.pod, &worker.observed.containers);
        for container in worker.observed.alive() {
            worker.context.rotation.watch(container);
        }
        worker
    }

    /// Syncs the Pod until it has been removed from the node.
    pub async fn run(mut self: Box<Self>) {
        loop {
            let next_sync = self.sync_span().in_scope(|| self.sync());
            if matches!(self.stage, Stage::Removed) {
                return self.release_ips();
            }

            let sleeping = OptionFuture::from(next_sync.0.map(|deadline| Box::pin(tokio::time::sleep_until(deadline))));
            tokio::select! {
                () = self.mailbox.arrived() => {}
                Some(result) = self.operations.join_next() => self.handle_results(result),
                () = transition::granted(&mut self.transition) => {}
                () = self.status.ticket.granted() => {}
                Some(()) = sleeping => {}
            }
        }
    }

    /// Handles `first` and all other results that are ready, so that they share one sync.
    fn handle_results(&mut self, first: Result<OperationResult, JoinError>) {
        let _span = self.sync_span().entered();
        self.record_progress();

        let mut next = Some(first);
        while let Some(result) = next {
            match result {
                Ok(result) => self.handle_result(result),
                Err(error) if error.is_panic() => tracing::error!(%error, "pod operation panicked"),
                Err(_aborted) => {}
            }
            next = self.operations.try_join_next();
        }
    }

    /// Creates the tracing span that identifies the Pod during one sync.
    fn sync_span(&self) -> Span {
        tracing::info_span!("sync_pod", namespace = self.pod.namespace(), name = self.pod.name(), uid = self.pod.uid())
    }

    /// Spawns an operation in the span of the current sync, so that its logs identify the Pod.
    fn spawn(&mut self, operation: impl Future<Output = OperationResult> + Send + 'static) {
        self.busy_since.get_or_insert_with(|| (Instant::now(), self.observed.containers.is_empty()));
        self.operations.spawn(operation.in_current_span());
    }

    /// Applies pending input, starts the operations that are due, and publishes the resulting state.
    fn sync(&mut self) -> NextSync {
        let mut next_sync = NextSync::default();
        self.take_mail();
        self.handle_exits();
        self.sync_network_policy(&mut next_sync);
        if self.acquire_slot() {
            match self.stage {
                Stage::Running => self.sync_running(&mut next_sync),
                _ => self.sync_terminating(&mut next_sync),
            }
        }

        self.manage_probes();
        self.record_health_events();
        self.advance_transition(&mut next_sync);
        self.report(&mut next_sync);
        self.publish();
        if self.operations.is_empty() {
            self.record_busy_time();
            self.shrink();
        }
        next_sync
    }

    fn record_busy_time(&mut self) {
        let Some((since, was_new)) = self.busy_since.take() else { return };
        let operation = match (self.stage_is_running(), was_new) {
            (true, true) => "create",
            (true, false) => "sync",
            (false, _) => "kill",
        };
        self.context.metrics.worker_finished(operation, since.elapsed());
    }

    /// Frees the spare capacity that starting the Pod has left.
    fn shrink(&mut self) {
        self.images.shrink_to_fit();
        self.starting.shrink_to_fit();
        self.probes.shrink_to_fit();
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

        if mail.images_imported {
            self.retries
                .retain(|name, _| self.waiting.get(name).is_none_or(|waiting| !waiting.reason.contains("Image")));
        }

        self.reclaim_requested |= mail.reclaim_disk;
        if let Some(eviction) = mail.eviction {
            self.evict(eviction);
        }

        let runtime_updates = if self.is_reclaimed() { Vec::new() } else { mail.runtime_updates };
        for update in runtime_updates {
            match update {
                RuntimeUpdate::Event(event) => {
                    let should_run = self.stage_is_running();
                    self.observed_mut().merge_event(&event, should_run);
                }
                RuntimeUpdate::Listed(observed) => {
                    let running = self.running_containers();
                    self.observed_mut().replace(*observed);
                    self.restore_lost_containers(running);
                    // The runtime has reconnected. Immediately retry whatever failed while it was down.
                    self.sandbox.not_before = None;
                    self.retries.retain(|_, (_, failures)| *failures > 0);
                }
            }
        }

        if self.observed.containers.iter().any(|container| self.abandoned.contains(&container.id)) {
            Arc::make_mut(&mut self.observed).containers.retain(|container| !self.abandoned.contains(&container.id));
        }
        if mail.objects_changed {
            self.volumes.stale = true;
            self.volumes.not_before = None;
        }
    }

    /// Stores a version of the Pod from the API server, unless it is older than the current one.
    fn update_pod(&mut self, pod: Arc<Pod>) {
        if Arc::ptr_eq(&pod, &self.pod) && self.resize.is_settled() {
            return;
        }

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
            self.replace_changed_containers();
        }

        if metadata_changed && volume_source::sources(&self.pod).any(VolumeSource::uses_downward_api) {
            self.volumes.stale = true;
        }
    }

    fn watch_references(&mut self) {
        let references = References::of(&self.pod);
        if self.watched.covers_exactly(&references) {
            return;
        }

        let namespace = self.pod.namespace();
        let wake = || {
            let mailbox = self.mailbox.clone();
            let wake: Wake = Arc::new(move || mailbox.objects_changed());
            wake
        };

        let maps = &self.context.config_maps;
        let secrets = &self.context.secrets;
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
                        self.observed_mut().merge_sandbox(sandbox);
                    }
                    Err(status) => {
                        operations::sandbox_failed(&self.context, &self.pod, &status);
                        self.count_start_error();
                        self.sandbox.failures += 1;
                        let delay = OPERATION_BACKOFF.delay_after(self.sandbox.failures);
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
                        self.observed_mut().merge_container(container);
                    }
                    Ok(None) => self.observed_mut().forget_container(&id),
                    Err(status) => {
                        tracing::warn!(%status, pod = self.pod.display(), "failed to stop container");
                    }
                }
            }
            OperationResult::DiskMeasured(exceeded, elapsed) => self.on_disk_measured(exceeded, elapsed),
            OperationResult::Resized(resized) => self.on_resized(resized),
            OperationResult::Killed(outcome) => self.on_pod_killed(outcome),
            OperationResult::StaleContainerRemoved(name) => {
                self.starting.remove(&name);
            }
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

    /// Counts newly exited containers, links their logs and reads their termination messages. An exit can end the Pod before the result
    /// of the container's start is handled.
    fn handle_exits(&mut self) {
        let is_unread = |container: &ObservedContainer| container.phase == Phase::Exited && !container.message_read;
        if !self.observed.containers.iter().any(is_unread) {
            return;
        }

        let observed = self.observed.clone();
        for container in observed.containers.iter().filter(|container| is_unread(container)) {
            self.count_exit(container);
            self.context.pod_logs.link(container);
        }
        drop(observed);

        for container in self.observed_mut().containers.iter_mut().filter(|container| is_unread(container)) {
            container.message_read = true;
            if let Some(message) = crate::logs::termination_message(container) {
                container.message = message;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probes::ProbeWorker;

    fn size_of_future<A, F: Future>(_: fn(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_tasks_are_small() {
        let sizes = [size_of::<Worker>(), size_of_future(Worker::run), size_of_future(ProbeWorker::run)];
        assert!(sizes[0] <= 1_700 && sizes[1] <= 320 && sizes[2] <= 384, "{sizes:?}");
    }
}
