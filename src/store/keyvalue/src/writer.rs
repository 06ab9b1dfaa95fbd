//! The leader's write loop, the only writer of the service's keys.
//!
//! Each round combines the queued batches of all nodes and namespaces into one transaction, so a hot key causes no
//! conflicts and guests have at most one Raft proposal in flight. The transactions need no comparisons: the store is
//! fenced by the term, and a round starts only when the outcome of the previous one is in the local keyspace.

use std::{future::pending, sync::Arc, time::Duration};

use component_base::Clock;
use guest_data::{AdmissionError, Deletions, Leadership, Purpose, Reservation, blocking};
use keyvalue_proto::{Action, BATCH_BYTES_MAX, Output, Reason, Reply, Request};
use read_lease::WritePermit;
use storage::{KeyRange, StoreError};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    Service, layout,
    plan::{Plan, Planner},
};

/// Maximum operations per transaction, which bounds how long other writes wait behind it.
const ROUND_OPERATIONS_MAX: usize = 256;
/// Delay after a store error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A write batch that waits for its round.
pub(crate) struct Job {
    pub request: Request,
    pub reply: oneshot::Sender<Reply>,
    /// They must be held until the round has ended.
    pub permits: Vec<WritePermit>,
}

struct Writer {
    service: Arc<Service>,
    store: Arc<Leadership>,
    jobs: mpsc::UnboundedReceiver<Job>,
    /// A job that was received but is not yet part of a round.
    next_job: Option<Job>,
    /// `None` until the first round, and after a failed one.
    planner: Option<Planner>,
    deletions: Deletions,
    /// Whether there may be data of a deleted namespace.
    has_garbage: bool,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.service.metrics.set_usage(layout::Usage::default());
    }
}

/// Runs until the future is dropped or a newer writer replaces this one.
pub(crate) async fn run(service: Arc<Service>, store: Arc<Leadership>, jobs: mpsc::UnboundedReceiver<Job>) {
    let deletions = service.namespaces.deletions();
    let mut writer = Writer { service, store, jobs, next_job: None, planner: None, deletions, has_garbage: false };
    let mut last_error = String::new();
    while let Err(error) = writer.serve().await {
        let error = error.to_string();
        if error != last_error {
            tracing::warn!(%error, "failed to write key-value data; retrying");
        }

        while let Some(job) = writer.try_next_job() {
            // The client may have disconnected.
            let _ = job.reply.send(Reply::Unavailable(error.clone()));
        }
        last_error = error;
        sleep(RETRY_DELAY).await;
    }
}

/// Without data, a round would only write its barrier to the log.
async fn has_data(service: &Service) -> Result<bool, StoreError> {
    let replica = service.replica.clone();
    Ok(blocking(move || replica.keys(KeyRange::prefix(layout::namespaces()), 1)).await?.count > 0)
}

/// Resolves when a round has expired entries to look for.
async fn sweep_due(planner: Option<&Planner>, clock: &dyn Clock) {
    while let Some(delay) = planner.and_then(Planner::sweep_delay) {
        if timeout(delay, clock.jump()).await.is_err() {
            return;
        }
    }
    pending().await
}

impl Writer {
    /// Runs rounds until the store fails.
    async fn serve(&mut self) -> Result<(), StoreError> {
        loop {
            tokio::select! {
                biased;
                // The first event covers the deletions under earlier leaders.
                () = self.deletions.next() => {
                    self.has_garbage = true;
                    if self.next_job.is_none() && !has_data(&self.service).await? {
                        self.has_garbage = false;
                        continue;
                    }
                }
                () = async {}, if self.has_garbage || self.next_job.is_some() => {}
                job = self.jobs.recv() => match job {
                    Some(job) => self.next_job = Some(job),
                    None => return Ok(()),
                },
                () = sweep_due(self.planner.as_ref(), &*self.service.clock) => {}
            }
            self.round().await?;
        }
    }

    /// Commits the next jobs and replies to them.
    async fn round(&mut self) -> Result<(), StoreError> {
        let (requests, senders): (Vec<_>, Vec<_>) =
            self.take_jobs().into_iter().map(|job| (job.request, (job.reply, job.permits))).unzip();
        let (replies, result) = match self.commit(requests).await {
            Ok(replies) => (replies, Ok(())),
            Err(error) => (vec![Reply::Unavailable(error.to_string()); senders.len()], Err(error)),
        };

        for ((sender, _permits), reply) in senders.into_iter().zip(replies) {
            // The client may have disconnected.
            let _ = sender.send(reply);
        }
        result
    }

    async fn commit(&mut self, requests: Vec<Request>) -> Result<Vec<Reply>, StoreError> {
        let (_reservation, shortage) = match self.admit(&requests).await {
            Ok(reservation) => (reservation, None),
            Err(error @ AdmissionError::NoSpace(_)) => (None, Some(error.to_string())),
            Err(AdmissionError::Store(error)) => return Err(error),
        };
        let has_space = shortage.is_none();

        // Planning changes the planner's state, so it is put back only once the transaction has committed.
        let mut planner = match self.planner.take() {
            Some(planner) => planner,
            None => self.load_planner().await?,
        };
        let collect = self.has_garbage && self.sync_namespaces().await;
        // The few point reads of a lone operation take less time than waking another thread and being woken by it.
        let is_sweeping = planner.sweep_delay() == Some(Duration::ZERO);
        let is_lone = !collect && !is_sweeping && matches!(&requests[..], [request] if request.operations.len() == 1);
        let plan = move || planner.plan(&requests, collect, has_space).map(|plan| (plan, planner));
        let (Plan { operations, mut replies, more_garbage }, planner) =
            if is_lone { plan()? } else { blocking(plan).await? };

        if !operations.is_empty() {
            self.store.commit(operations).await?;
            self.service.metrics.commits.inc();
        }
        self.service.metrics.set_usage(planner.total());
        self.planner = Some(planner);
        self.has_garbage = more_garbage;

        for reply in &mut replies {
            let Reply::Results(results) = reply else { continue };
            results.revision = self.service.revision();
            for outcome in &mut results.outcomes {
                if let Some(Output::Failed(failure)) = &mut outcome.output
                    && failure.reason() == Reason::StoreFull
                {
                    failure.message = shortage.clone().unwrap_or_default();
                }
            }
        }
        Ok(replies)
    }

    /// Admits a round to the disks, unless it only deletes.
    async fn admit(&mut self, requests: &[Request]) -> Result<Option<Reservation>, AdmissionError> {
        let mut operations = requests.iter().flat_map(|request| &request.operations);
        if operations.all(|operation| matches!(operation.action, Some(Action::Delete(())))) {
            return Ok(None);
        }

        let bytes = requests.iter().map(Request::size).sum::<usize>() as u64;
        self.service.disks.admit(bytes, Purpose::Grow).await.map(Some)
    }

    /// Returns `false` if the cluster's store is unavailable. That postpones the garbage collection, but fails no write.
    async fn sync_namespaces(&mut self) -> bool {
        let is_synced = self.service.namespaces.sync().await.is_ok();
        if !is_synced {
            self.deletions.retry_later();
        }
        is_synced
    }

    async fn load_planner(&mut self) -> Result<Planner, StoreError> {
        self.store.settle().await?;
        let service = self.service.clone();
        blocking(move || Planner::load(service)).await
    }

    /// Takes as many jobs as fit into one transaction.
    fn take_jobs(&mut self) -> Vec<Job> {
        let mut jobs = Vec::new();
        let mut operations = 0;
        let mut bytes = 0;
        while let Some(job) = self.try_next_job() {
            operations += job.request.operations.len();
            bytes += job.request.size();
            if operations > ROUND_OPERATIONS_MAX || bytes > BATCH_BYTES_MAX {
                self.next_job = Some(job);
                break;
            }
            jobs.push(job);
        }
        jobs
    }

    /// Returns the next job whose client is still waiting.
    fn try_next_job(&mut self) -> Option<Job> {
        let queued = std::iter::from_fn(|| self.jobs.try_recv().ok());
        self.next_job.take().into_iter().chain(queued).find(|job| !job.reply.is_closed())
    }
}
