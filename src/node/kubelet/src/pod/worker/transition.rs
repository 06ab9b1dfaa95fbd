//! Paces the work that many Pods may need at once: starting, stopping, changing images, and recovering from a runtime
//! crash.
//!
//! A transition waits for a slot of a [`Throttle`](crate::throttle::Throttle), and lasts until its operations have
//! finished or prove slow. The Pod's status and Events are held back meanwhile. A fast Pod thus needs one status patch,
//! and a slow one shows its progress and continues without a slot.
//!
//! In a burst, a slow start is more likely a sign of a busy node, and patches would add to the load. Such a start frees
//! its slot as usual, but holds back its status for longer.
//!
//! Recovery takes two transitions. The queue is FIFO, so all Pods serve again before the first one probes and reports.
//!
//! A Pod with one container costs three synced writes (creation, binding and status) and four Events, which share Raft's group commit.

use std::time::Duration;

use k8s_openapi::api::core::v1::Container;
use kubelet_base::{events::DeferredEvents, pod::PodExt};
use tokio::time::Instant;

use super::{NextSync, Stage, Worker};
use crate::{
    pod::{observed_pod::Phase, operations::Operation},
    throttle::Ticket,
};

/// How long a transition waits for its next operation. A limit on the total alone would expire for all Pods of an
/// overloaded node, and their additional patches would add to the load.
const STEP_DURATION_MAX: Duration = Duration::from_millis(500);
const DURATION_MAX: Duration = Duration::from_secs(2);
/// How long a start in a burst holds back its status.
const BURST_DURATION_MAX: Duration = Duration::from_secs(10);

pub(super) struct Transition {
    kind: Kind,
    ticket: Ticket,
    /// Set once the transition has its slot.
    deadline: Option<Deadline>,
    /// Whether this is a start during which all slots have been taken.
    is_in_burst: bool,
    events: DeferredEvents,
}

#[derive(Clone, Copy)]
struct Deadline {
    granted: Instant,
    /// The start of the current step.
    progressed: Instant,
}

impl Deadline {
    /// Returns the time at which the transition proves slow.
    fn slow(self) -> Instant {
        (self.progressed + STEP_DURATION_MAX).min(self.granted + DURATION_MAX)
    }

    /// Returns the time at which the transition ends, although it has pending operations.
    fn end(self, is_in_burst: bool) -> Instant {
        if is_in_burst { self.granted + BURST_DURATION_MAX } else { self.slow() }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Starts a new Pod, or adopts the Pod of an earlier kubelet.
    Start,
    /// Restarts the containers that a runtime crash took down. `running` counts the running containers before the
    /// crash.
    Restore { running: usize },
    /// Runs the first probes of restored containers, so that a Pod that passes them never leaves its Services.
    Verify,
    /// Replaces the containers whose image has changed, so that a Pod that is quickly ready again never leaves its
    /// Services.
    Replace,
    /// Stops a deleted Pod.
    Stop,
}

/// Resolves when a queued transition gets its slot.
pub(super) async fn granted(transition: &mut Option<Box<Transition>>) {
    match transition {
        Some(transition) => transition.ticket.granted().await,
        None => std::future::pending().await,
    }
}

impl Worker {
    /// Replaces the current transition. Critical Pods have none, so they never queue.
    pub(super) fn begin_transition(&mut self, kind: Kind) {
        if self.pod.is_critical() {
            return;
        }

        let events = match self.transition.take() {
            Some(previous) => previous.events,
            None => self.context.recorder.defer(&self.pod),
        };
        let transition = Transition { kind, ticket: Ticket::Unused, deadline: None, is_in_burst: false, events };
        self.transition = Some(Box::new(transition));
    }

    /// Begins the recovery if a relist shows fewer running containers than the `running` before it.
    pub(super) fn restore_lost_containers(&mut self, running: usize) {
        let is_busy = matches!(self.transition_kind(), Some(Kind::Stop | Kind::Restore { .. }));
        if self.stage_is_running() && !is_busy && self.running_containers() < running {
            self.begin_transition(Kind::Restore { running });
        }
    }

    /// Begins the replacement if a running container of a ready Pod no longer matches its spec.
    pub(super) fn replace_changed_containers(&mut self) {
        let has_changed = |container: &Container| {
            let running = self.observed.current(&container.name).filter(|current| current.phase == Phase::Running);
            running.is_some_and(|running| running.is_outdated(container))
        };
        let is_settled = self.stage_is_running() && self.transition.is_none() && self.pod.is_ready();
        if is_settled && self.pod.init_containers().iter().chain(self.pod.containers()).any(has_changed) {
            self.begin_transition(Kind::Replace);
        }
    }

    pub(super) fn running_containers(&self) -> usize {
        self.observed.containers.iter().filter(|container| container.phase == Phase::Running).count()
    }

    fn transition_kind(&self) -> Option<Kind> {
        self.transition.as_ref().map(|transition| transition.kind)
    }

    /// Returns whether the worker may start operations. Otherwise it is queued, and syncs again when it gets a slot.
    pub(super) fn acquire_slot(&mut self) -> bool {
        if self.stage_is_running() {
            if self.failure.is_some() || self.pod.is_terminal() {
                // An eviction must not wait in a queue, and a failure is reported at once.
                self.transition = None;
            } else if (self.deleted || self.pod.is_deleted()) && self.transition_kind() != Some(Kind::Stop) {
                // Stops have a queue of their own, so a deletion does not wait behind starts.
                self.begin_transition(Kind::Stop);
            }
        }

        let Some(transition) = &mut self.transition else { return true };
        let throttles = &self.context.throttles;
        let throttle = if transition.kind == Kind::Stop { &throttles.stops } else { &throttles.starts };
        if transition.deadline.is_none() && transition.ticket.request(throttle) {
            let now = Instant::now();
            transition.deadline = Some(Deadline { granted: now, progressed: now });
        }
        transition.is_in_burst |= transition.kind == Kind::Start && throttle.is_full();
        transition.deadline.is_some()
    }

    /// Restarts the step timeout, because an operation has finished.
    pub(super) fn record_progress(&mut self) {
        if let Some(deadline) = self.transition.as_mut().and_then(|transition| transition.deadline.as_mut()) {
            deadline.progressed = Instant::now();
        }
    }

    /// Returns whether the probes of new containers must wait for [`Kind::Verify`].
    pub(super) fn defers_probes(&self) -> bool {
        self.transition.as_ref().is_some_and(|transition| match transition.kind {
            Kind::Restore { .. } => true,
            Kind::Verify => transition.deadline.is_none(),
            Kind::Start | Kind::Replace | Kind::Stop => false,
        })
    }

    /// Returns whether the status is held back.
    pub(super) fn defers_status(&self) -> bool {
        match self.transition_kind() {
            None => false,
            // An earlier kubelet reported the Pod as ready. If that is no longer true, it has been wrong for an unknown
            // time.
            Some(Kind::Start) => !self.pod.is_ready(),
            Some(Kind::Restore { .. } | Kind::Verify | Kind::Replace | Kind::Stop) => true,
        }
    }

    /// Ends a transition that has finished or expired.
    pub(super) fn advance_transition(&mut self, next_sync: &mut NextSync) {
        let Some(&Transition { kind, deadline: Some(deadline), is_in_burst, .. }) = self.transition.as_deref() else {
            return;
        };
        let now = Instant::now();
        let end = deadline.end(is_in_burst);
        if self.has_pending_operations() && now < end {
            if now < deadline.slow() {
                return next_sync.at(deadline.slow());
            }
            // A sandbox waits only for the node itself. If that is slow, admitting another Pod would make it slower.
            if !self.in_flight.contains(&Operation::CreateSandbox)
                && let Some(transition) = &mut self.transition
            {
                transition.ticket = Ticket::Unused;
            }
            return next_sync.at(end);
        }

        match kind {
            // All containers are back. Their probes queue again, behind the Pods that do not serve yet.
            Kind::Restore { running } if self.running_containers() >= running => self.begin_transition(Kind::Verify),
            // Dropping the transition frees its slot, and releases the status and Events.
            _ => self.transition = None,
        }
        // The next sync requests the new slot, or starts the deferred probes.
        if matches!(kind, Kind::Restore { .. }) {
            self.mailbox.wake();
        }
    }

    /// Returns whether an operation is in flight whose result will change the status.
    fn has_pending_operations(&self) -> bool {
        if !self.stage_is_running() {
            return matches!(self.stage, Stage::Stopping { .. });
        }

        let changes_status = |operation: &Operation| {
            matches!(
                operation,
                Operation::CreateSandbox
                    | Operation::PrepareVolumes
                    | Operation::PullImage(_)
                    | Operation::StartContainer(_)
                    | Operation::AbandonContainer(_)
                    | Operation::StopContainer(_)
            )
        };
        self.in_flight.iter().any(changes_status) || self.is_awaiting_network_policy() || self.is_awaiting_first_probe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_start_in_a_burst_outlasts_its_slot() {
        let granted = Instant::now();
        let stalled = Deadline { granted, progressed: granted };
        let progressing = Deadline { granted, progressed: granted + DURATION_MAX };

        for (deadline, limit) in [(stalled, STEP_DURATION_MAX), (progressing, DURATION_MAX)] {
            assert_eq!(deadline.slow(), granted + limit);
            assert_eq!(deadline.end(false), granted + limit);
            assert_eq!(deadline.end(true), granted + BURST_DURATION_MAX);
        }
    }
}
