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
//! A panic in a sync or in an operation is logged and counted, and the work is repeated after a backoff.
//!
//! An idle worker holds no timer and no copy of its Pod. [`transition`] paces the workers when many are busy, and
//! [`termination`] has the stages of a Pod's life.

mod admission;
mod containers;
mod devices;
mod disk;
mod disk_fault;
mod hooks;
mod in_flight;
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
mod volumes;

use std::{mem, sync::Arc, time::Duration};

use component_base::panics;
use futures::future::OptionFuture;
use jiff::Timestamp;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::Time};
use kubelet_base::{
    pod::PodExt,
    retry::OPERATION_BACKOFF,
    volume_source::{self, VolumeSource},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

pub use admission::AdmissionResult;
pub use mailbox::{Eviction, Mailbox, RuntimeUpdate};
pub use snapshot::{Observer, Snapshot};

use self::{
    admission::Failure,
    disk::Disk,
    in_flight::{InFlight, Joined},
    mailbox::Mail,
    probes::Probes,
    reclaim::LocalData,
    resize::Resize,
    status::Status,
    sync::Sandbox,
    termination::Stage,
    transition::Transition,
    volumes::Volumes,
};
use super::{
    observed_pod::{ObservedContainer, ObservedPod, Phase},
    operations::{Operation, OperationResult},
    records::ContainerRecords,
};
use crate::{backoff::Retry, context::Context};

/// The label under which panics are counted.
const TASK_NAME: &str = "pod-worker";

/// Drives one Pod from admission to cleanup.
pub struct Worker {
    context: Arc<Context>,
    mailbox: Arc<Mailbox>,
    /// The input that is being applied. It is kept here so that a panic does not lose the rest of it.
    mail: Mail,
    snapshot: watch::Sender<Snapshot>,
    first_seen: Timestamp,

    pod: Arc<Pod>,
    /// Whether the Pod object no longer exists.
    deleted: bool,
    observed: Arc<ObservedPod>,

    stage: Stage,
    /// Set if the kubelet itself fails the Pod.
    failure: Option<Box<Failure>>,
    /// The Pods that must terminate before this one starts.
    predecessors: Vec<watch::Receiver<Snapshot>>,
    transition: Option<Box<Transition>>,
    in_flight: InFlight,
    /// Since when operations have been in flight, and whether the Pod had no containers then.
    busy_since: Option<(Instant, bool)>,
    /// Delays the next sync after one has panicked.
    sync_retry: Retry,

    sandbox: Sandbox,
    volumes: Volumes,
    containers: ContainerRecords,
    probes: Probes,
    resize: Resize,
    disk: Disk,
    status: Status,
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

    /// Returns whether `retry` is not due yet, and then schedules a sync for it.
    fn waits_for(&mut self, retry: &Retry) -> bool {
        let Some(deadline) = retry.pending() else { return false };
        self.at(deadline);
        true
    }
}

impl Worker {
    /// Creates the worker for `pod`, adopting the containers in `observed`. It drops `stale_status` once it has
    /// verified or corrected the Pod's status.
    pub fn new(
        context: Arc<Context>,
        pod: Arc<Pod>,
        mut observed: ObservedPod,
        mailbox: Arc<Mailbox>,
        admission: AdmissionResult,
        stale_status: Option<watch::Receiver<()>>,
    ) -> Box<Self> {
        observed.containers.iter_mut().for_each(|container| container.message_read = container.phase != Phase::Exited);
        for health in observed.containers.iter_mut().filter_map(|container| container.health.as_mut()) {
            health.skip_earlier_events();
        }

        let mut containers = ContainerRecords::default();
        for container in observed.alive() {
            containers.entry(&container.name).adopted.push(container.id.clone());
        }

        let disk = Disk::new(&pod);
        let (resize, pod) = Resize::restore(&pod, &mut containers);
        if !observed.is_empty() && !pod.is_terminal() {
            context.allocations.allocate(&pod);
        }

        let observed = Arc::new(observed);
        let snapshot = Snapshot::new(pod.clone(), observed.clone());
        let probes = Probes::new(snapshot.probes.clone());
        let first_seen = context.config.clock.now();
        let mut worker = Box::new(Self {
            context,
            mailbox,
            mail: Mail::default(),
            snapshot: watch::Sender::new(snapshot),
            first_seen,
            pod,
            deleted: false,
            observed,
            stage: Stage::Running,
            failure: None,
            predecessors: Vec::new(),
            transition: None,
            in_flight: InFlight::default(),
            busy_since: None,
            sync_retry: Retry::default(),
            sandbox: Sandbox::default(),
            volumes: Volumes::default(),
            containers,
            probes,
            resize,
            disk,
            status: Status::new(stale_status),
        });

        worker.begin_transition(transition::Kind::Start);
        worker.apply_admission(admission);
        worker.adopt_devices();
        worker.watch_references();
        worker.restore_probe_results();
        worker.context.pod_logs.adopt(&worker.observed.containers);
        for container in worker.observed.alive() {
            worker.context.rotation.watch(container);
        }
        worker
    }

    /// Syncs the Pod until it has been removed from the node.
    pub async fn run(mut self: Box<Self>) {
        loop {
            if let Some(deadline) = self.sync_retry.pending() {
                Box::pin(sleep_until(deadline)).await;
            }

            let Some(next_sync) = self.supervised(Self::sync) else { continue };
            if matches!(self.stage, Stage::Removed) {
                return self.release_ips();
            }

            let sleeping = OptionFuture::from(next_sync.0.map(|deadline| Box::pin(sleep_until(deadline))));
            tokio::select! {
                () = self.mailbox.arrived() => {}
                Some(joined) = self.in_flight.join_next() => {
                    self.supervised(|worker| worker.handle_results(joined));
                }
                () = transition::granted(&mut self.transition) => {}
                () = self.status.ticket.granted() => {}
                Some(()) = sleeping => {}
            }
        }
    }

    /// Runs `step` in a span that identifies the Pod. If it panics, this returns `None` and delays the next sync, which
    /// derives the remaining work from the Pod's state.
    fn supervised<T>(&mut self, step: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let pod = &self.pod;
        let span = tracing::info_span!("sync_pod", namespace = pod.namespace(), name = pod.name(), uid = pod.uid());
        let _entered = span.enter();

        match panics::catch_sync(TASK_NAME, || step(self)) {
            Ok(output) => Some(output),
            Err(error) => {
                tracing::error!(%error, pod = self.pod.display(), "retrying pod sync");
                self.sync_retry.fail(&OPERATION_BACKOFF);
                None
            }
        }
    }

    fn spawn(&mut self, operation: Operation, future: impl Future<Output = OperationResult> + Send + 'static) {
        self.busy_since.get_or_insert_with(|| (Instant::now(), self.observed.containers.is_empty()));
        self.in_flight.spawn(operation, future);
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
        if self.in_flight.is_idle() {
            self.record_busy_time();
            self.sync_retry = Retry::default();
            self.in_flight.reset();
            self.probes.tasks.shrink_to_fit();
        }
        next_sync
    }

    fn take_mail(&mut self) {
        // The previous sync may have panicked before it had applied all of its mail.
        self.apply_mail();
        self.mail = self.mailbox.take();
        self.apply_mail();

        if self.observed.containers.iter().any(|container| self.containers.is_abandoned(container)) {
            Arc::make_mut(&mut self.observed).containers.retain(|container| !self.containers.is_abandoned(container));
        }
    }

    fn apply_mail(&mut self) {
        if let Some(pod) = self.mail.pod.take() {
            self.update_pod(pod);
        }

        self.deleted |= self.mail.deleted;
        if mem::take(&mut self.mail.manifest_removed) {
            // A static Pod then terminates like a deleted one.
            let now = self.context.config.clock.now();
            Arc::make_mut(&mut self.pod).metadata.deletion_timestamp.get_or_insert(Time(now));
        }

        if mem::take(&mut self.mail.images_imported) {
            self.containers.images_imported();
        }

        self.disk.reclaim_requested |= mem::take(&mut self.mail.reclaim_disk);
        if let Some(eviction) = self.mail.eviction.take() {
            self.evict(eviction);
        }

        for update in mem::take(&mut self.mail.runtime_updates) {
            self.apply_runtime_update(update);
        }

        if mem::take(&mut self.mail.objects_changed) {
            self.volumes.stale = true;
            self.volumes.retry.not_before = None;
        }
    }

    fn apply_runtime_update(&mut self, update: RuntimeUpdate) {
        match update {
            // The final status is generated from the containers as they were before their removal.
            _ if self.is_reclaimed() => {}
            RuntimeUpdate::Event(event) => {
                let should_run = self.stage_is_running();
                self.observed_mut().merge_event(&event, should_run);
            }
            RuntimeUpdate::Listed(observed) => {
                let running = self.running_containers();
                self.observed_mut().replace(*observed);
                self.restore_lost_containers(running);
                // The runtime has reconnected. Immediately retry whatever failed while it was down.
                self.sandbox.retry.not_before = None;
                self.containers.runtime_reconnected();
            }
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

    /// Handles `first` and all other results that are ready, so that they share one sync.
    fn handle_results(&mut self, first: Joined) {
        self.record_progress();

        let mut next = Some(first);
        while let Some(joined) = next {
            if let Some(result) = self.in_flight.finish(joined, &self.pod) {
                self.handle_result(result);
            }
            next = self.in_flight.try_join_next();
        }
    }

    fn handle_result(&mut self, result: OperationResult) {
        self.track_start(&result);
        match result {
            OperationResult::Sandbox(outcome) => self.on_sandbox_created(outcome),
            OperationResult::NetworkPolicy(sandbox, outcome) => self.on_network_policy_enforced(&sandbox, outcome),
            OperationResult::Volumes(objects, outcome) => self.on_volumes_prepared(objects, outcome),
            OperationResult::Image(name, outcome) => self.on_image_pulled(&name, outcome),
            OperationResult::Started(name, outcome) => self.on_container_started(&name, outcome),
            OperationResult::Stopped(id, outcome) => self.on_container_stopped(&id, outcome),
            OperationResult::DiskMeasured(exceeded, elapsed) => self.on_disk_measured(exceeded, elapsed),
            OperationResult::Resized(resized) => self.on_resized(resized),
            OperationResult::Killed(outcome) => self.on_pod_killed(outcome),
            OperationResult::GarbageCollected => {}
            OperationResult::PredecessorsTerminated => self.predecessors = Vec::new(),
            OperationResult::DiskReclaimed(outcome) => self.on_disk_reclaimed(outcome),
            OperationResult::Status(outcome) => self.on_status_patched(outcome),
            OperationResult::Deleted(outcome) => self.on_pod_deleted(outcome),
            OperationResult::Removed(outcome) => self.on_pod_removed(outcome),
            OperationResult::RetryDue(operation) => self.undo_spawn(operation),
        }
    }

    /// Reverts the state that was advanced when a failed operation was spawned, so that the next sync repeats it.
    fn undo_spawn(&mut self, operation: Operation) {
        match operation {
            Operation::PrepareVolumes => self.volumes.stale = true,
            Operation::AbandonContainer(container) => {
                self.containers.entry(&container.name).abandoned.retain(|id| *id != container.id);
                self.observed_mut().merge_container(*container);
            }
            Operation::RemoveVolumes if !self.is_reclaimed() => self.disk.local_data = LocalData::Present,
            Operation::ReclaimDisk => {
                self.disk.local_data = LocalData::WithoutVolumes;
                self.disk.reclaim_requested = true;
            }
            Operation::PatchStatus => self.status.abort_write(),
            // Garbage remains until the next relist, as after a failed removal.
            Operation::CollectGarbage | Operation::RemoveVolumes => {}
            // A sync spawns these whenever they are needed and not in flight.
            Operation::AwaitPredecessors
            | Operation::CreateSandbox
            | Operation::AwaitNetworkPolicy(_)
            | Operation::PullImage(_)
            | Operation::StartContainer(_)
            | Operation::StopContainer(_)
            | Operation::Resize
            | Operation::MeasureDisk
            | Operation::StopPod
            | Operation::DeletePod
            | Operation::RemovePod => {}
        }
    }

    fn stage_is_running(&self) -> bool {
        matches!(self.stage, Stage::Running)
    }

    /// Counts newly exited containers, links their logs and reads their termination messages. An exit can end the Pod
    /// before the result of the container's start is handled.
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
