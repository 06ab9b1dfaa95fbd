//! The operations that a worker has in flight.
//!
//! The worker has no busy flags. An operation is in flight exactly as long as its task exists, so neither an abort nor
//! a panic can leave one set.

use component_base::panics::Panic;
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::{pod::PodExt, retry::OPERATION_BACKOFF};
use tokio::task::{self, JoinError, JoinSet};
use tracing::Instrument;

use super::TASK_NAME;
use crate::pod::{
    observed_pod::ContainerId,
    operations::{Operation, OperationResult},
};

/// A task that has ended, to be passed to [`InFlight::finish`].
pub(super) type Joined = Result<(task::Id, OperationResult), JoinError>;

#[derive(Default)]
pub(super) struct InFlight {
    tasks: JoinSet<OperationResult>,
    /// The tasks that have not been aborted.
    operations: Vec<(task::Id, Operation)>,
    /// The number of backoffs since the worker was last idle.
    failures: u32,
}

impl InFlight {
    /// Spawns `future` in the span of the current sync, so that its logs identify the Pod.
    pub fn spawn(&mut self, operation: Operation, future: impl Future<Output = OperationResult> + Send + 'static) {
        let id = self.tasks.spawn(future.in_current_span()).id();
        self.operations.push((id, operation));
    }

    /// Waits for a task to end. Returns `None` if there is none.
    pub fn join_next(&mut self) -> impl Future<Output = Option<Joined>> {
        self.tasks.join_next_with_id()
    }

    pub fn try_join_next(&mut self) -> Option<Joined> {
        self.tasks.try_join_next_with_id()
    }

    /// Returns the result of a task, unless it was aborted or has panicked. A panicked operation and a failed
    /// container stop [back off](Self::back_off).
    pub fn finish(&mut self, joined: Joined, pod: &Pod) -> Option<OperationResult> {
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let index = self.operations.iter().position(|(known, _)| *known == id);
        let operation = index.map(|index| self.operations.swap_remove(index).1);

        match joined {
            Ok((_, result)) => {
                if let (OperationResult::Stopped(_, Err(_)), Some(operation)) = (&result, operation) {
                    self.back_off(operation);
                }
                Some(result)
            }
            Err(error) => {
                let error = Panic::record(TASK_NAME, error.try_into_panic().ok()?);
                let operation = operation?;
                tracing::error!(%error, pod = pod.display(), ?operation, "retrying pod operation");
                self.back_off(operation);
                None
            }
        }
    }

    /// Keeps `operation` in flight for a backoff, so that no sync repeats it, and then yields
    /// [`OperationResult::RetryDue`].
    fn back_off(&mut self, operation: Operation) {
        self.failures = self.failures.saturating_add(1);
        let delay = OPERATION_BACKOFF.delay_after(self.failures);
        self.spawn(operation.clone(), async move {
            tokio::time::sleep(delay).await;
            OperationResult::RetryDue(operation)
        });
    }

    /// Aborts all operations. One that has already finished still yields its result.
    pub fn abort_all(&mut self) {
        self.tasks.abort_all();
        self.operations.clear();
    }

    /// Returns whether all tasks have been joined, including aborted ones.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Resets the backoff of an idle worker, and frees spare capacity.
    pub fn reset(&mut self) {
        self.failures = 0;
        self.operations.shrink_to_fit();
    }

    pub fn iter(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().map(|(_, operation)| operation)
    }

    pub fn contains(&self, operation: &Operation) -> bool {
        self.iter().any(|known| known == operation)
    }

    pub fn is_pulling(&self, name: &str) -> bool {
        self.iter().any(|operation| matches!(operation, Operation::PullImage(known) if known == name))
    }

    pub fn is_starting(&self, name: &str) -> bool {
        self.starting().any(|known| known == name)
    }

    pub fn is_stopping(&self, id: &ContainerId) -> bool {
        self.stopping().any(|known| known == id)
    }

    /// Returns the names of the containers that are being started, which may begin by abandoning an old instance.
    pub fn starting(&self) -> impl Iterator<Item = &str> {
        self.iter().filter_map(|operation| match operation {
            Operation::StartContainer(name) => Some(name.as_str()),
            Operation::AbandonContainer(container) => Some(container.name.as_str()),
            _ => None,
        })
    }

    /// Returns the instances that are being stopped individually.
    pub fn stopping(&self) -> impl Iterator<Item = &ContainerId> {
        self.iter().filter_map(|operation| match operation {
            Operation::StopContainer(id) => Some(id),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::Instant;

    use super::*;

    async fn next(in_flight: &mut InFlight) -> Option<OperationResult> {
        let joined = in_flight.join_next().await.expect("a task");
        in_flight.finish(joined, &Pod::default())
    }

    #[tokio::test(start_paused = true)]
    async fn panicked_operation_stays_in_flight_for_a_growing_backoff() {
        let mut in_flight = InFlight::default();
        let mut delays = Vec::new();
        for _ in 0..2 {
            let started_at = Instant::now();
            in_flight.spawn(Operation::CreateSandbox, async { panic!("injected") });
            assert!(next(&mut in_flight).await.is_none());
            assert!(in_flight.contains(&Operation::CreateSandbox));

            assert!(matches!(next(&mut in_flight).await, Some(OperationResult::RetryDue(Operation::CreateSandbox))));
            assert!(!in_flight.contains(&Operation::CreateSandbox));
            delays.push(started_at.elapsed());
        }
        assert!(!delays[0].is_zero() && delays[0] < delays[1], "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn failed_container_stop_stays_in_flight_for_a_growing_backoff() {
        let id = ContainerId("id".to_owned());
        let mut in_flight = InFlight::default();
        let mut delays = Vec::new();
        for _ in 0..2 {
            let started_at = Instant::now();
            let failure = OperationResult::Stopped(id.clone(), Err(tonic::Status::unavailable("injected")));
            in_flight.spawn(Operation::StopContainer(id.clone()), ready(failure));
            assert!(matches!(next(&mut in_flight).await, Some(OperationResult::Stopped(_, Err(_)))));
            assert!(in_flight.is_stopping(&id));

            assert!(matches!(next(&mut in_flight).await, Some(OperationResult::RetryDue(_))));
            assert!(!in_flight.is_stopping(&id));
            delays.push(started_at.elapsed());
        }
        assert!(!delays[0].is_zero() && delays[0] < delays[1], "{delays:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn panic_leaves_other_operations_in_flight() {
        let mut in_flight = InFlight::default();
        in_flight.spawn(Operation::StartContainer("a".to_owned()), pending());
        in_flight.spawn(Operation::StartContainer("b".to_owned()), async { panic!("injected") });
        while next(&mut in_flight).await.is_none() {}

        assert_eq!(Vec::from_iter(in_flight.starting()), ["a"]);
    }

    #[tokio::test]
    async fn aborted_operation_does_not_end_its_successor() {
        let mut in_flight = InFlight::default();
        in_flight.spawn(Operation::PatchStatus, pending());
        in_flight.abort_all();
        assert!(!in_flight.contains(&Operation::PatchStatus));

        in_flight.spawn(Operation::PatchStatus, pending());
        assert!(next(&mut in_flight).await.is_none());
        assert!(in_flight.contains(&Operation::PatchStatus));
    }
}
