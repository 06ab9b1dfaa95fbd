//! The leader's write loop, the only writer of the service's keys.
//!
//! Each round combines the queued batches of all nodes and namespaces into one transaction, so a hot key causes no
//! conflicts and guests have at most one Raft proposal in flight. The transactions need no comparisons: the store is
//! fenced by the term, and a round starts only when the outcome of the previous one is in the local keyspace.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use runtime_ipc::keyvalue::{BATCH_BYTES_MAX, Reply, Request};
use storage::{EventKind, KeyRange, Op, SharedStore, StoreError, Txn, WatchRequest};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

use crate::{
    Service, blocking, layout,
    plan::{Plan, Planner},
    rate_limit::Bucket,
};

/// Minimum sustained interval between transactions. Each costs an fsync on every server and a revision. At this rate
/// guests use at most half of the revisions that the store retains, so they do not shorten the history for API watches.
const COMMIT_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// The interval is this multiple of a round's duration, so that a slow disk or CPU is also mostly free for the API.
const COMMIT_INTERVAL_FACTOR: u32 = 4;
/// Maximum interval, for rounds that are slow because the servers are far apart.
const COMMIT_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Intervals that an idle writer may save up.
const COMMIT_BURST: Duration = Duration::from_millis(250);
/// Maximum operations per transaction, which bounds how long an API write waits behind it.
const ROUND_OPERATIONS_MAX: usize = 256;
/// Delay after a store error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A write batch that waits for its round.
pub(crate) struct Job {
    pub request: Request,
    pub reply: oneshot::Sender<Reply>,
}

struct Writer {
    service: Arc<Service>,
    store: SharedStore,
    jobs: mpsc::UnboundedReceiver<Job>,
    /// A job that was received but is not yet part of a round.
    next_job: Option<Job>,
    /// `None` until the first round, and after a failed one.
    planner: Option<Planner>,
    commits: Bucket,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.service.metrics.set_usage(layout::Usage::default());
    }
}

/// Runs until the future is dropped or a newer writer replaces this one.
pub(crate) async fn run(service: Arc<Service>, store: SharedStore, jobs: mpsc::UnboundedReceiver<Job>) {
    let commits = Bucket::full(Instant::now());
    let mut writer = Writer { service, store, jobs, next_job: None, planner: None, commits };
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

impl Writer {
    /// Runs rounds until the store fails.
    async fn serve(&mut self) -> Result<(), StoreError> {
        let range = KeyRange::prefix(self.service.view.namespaces_prefix.clone());
        let mut namespaces = self.store.watch(WatchRequest { range, start_revision: None })?;
        // Namespaces may have been deleted before the watch started, or under a leader that died while cleaning up.
        let service = self.service.clone();
        let mut collect =
            blocking(move || service.view.keys(KeyRange::prefix(layout::namespaces()), 1)).await?.count > 0;

        loop {
            tokio::select! {
                biased;
                batch = namespaces.next() => {
                    let batch = batch.unwrap_or_else(|| Err(StoreError::Unavailable("the store is closed".to_owned())))?;
                    collect |= batch.events.iter().any(|event| event.kind == EventKind::Delete);
                    continue;
                }
                () = async {}, if collect || self.next_job.is_some() => {}
                job = self.jobs.recv() => match job {
                    Some(job) => self.next_job = Some(job),
                    None => return Ok(()),
                },
            }

            let delay = self.commits.delay(COMMIT_BURST, Instant::now());
            if !delay.is_zero() {
                sleep(delay).await;
            }
            collect = self.round(collect).await?;
        }
    }

    /// Commits the next jobs and replies to them. Returns whether there may be more garbage to collect.
    async fn round(&mut self, collect: bool) -> Result<bool, StoreError> {
        let (requests, senders): (Vec<_>, Vec<_>) =
            self.take_jobs().into_iter().map(|job| (job.request, job.reply)).unzip();
        let (replies, result) = match self.commit(requests, collect).await {
            Ok((replies, more)) => (replies, Ok(more)),
            Err(error) => (vec![Reply::Unavailable(error.to_string()); senders.len()], Err(error)),
        };

        for (sender, reply) in senders.into_iter().zip(replies) {
            // The client may have disconnected.
            let _ = sender.send(reply);
        }
        result
    }

    async fn commit(&mut self, requests: Vec<Request>, collect: bool) -> Result<(Vec<Reply>, bool), StoreError> {
        let started = Instant::now();
        // Planning changes the planner's state, so it is put back only once the transaction has committed.
        let mut planner = match self.planner.take() {
            Some(planner) => planner,
            None => self.load_planner().await?,
        };
        let (Plan { operations, mut replies, more_garbage }, planner) =
            blocking(move || Ok((planner.plan(&requests, collect)?, planner))).await?;

        if !operations.is_empty() {
            self.store.txn(Txn { success: operations, ..Txn::default() }).await?;
            self.service.metrics.commits.inc();
            let interval = started.elapsed() * COMMIT_INTERVAL_FACTOR;
            self.commits.charge(interval.clamp(COMMIT_INTERVAL_MIN, COMMIT_INTERVAL_MAX), started);
        }
        self.service.metrics.set_usage(planner.total());
        self.planner = Some(planner);

        for reply in &mut replies {
            if let Reply::Results(results) = reply {
                results.revision = self.store.revision();
            }
        }
        Ok((replies, more_garbage))
    }

    async fn load_planner(&mut self) -> Result<Planner, StoreError> {
        // A transaction with an unknown outcome may still commit. Transactions commit in order, so that is settled once
        // a later one has. This one deletes a key that never exists, which also works in a full store.
        let barrier = Op::DeleteRange { range: KeyRange::key(layout::PREFIX) };
        self.store.txn(Txn { success: vec![barrier], ..Txn::default() }).await?;

        let service = self.service.clone();
        blocking(move || Planner::load(service)).await
    }

    /// Takes as many jobs as fit into one transaction.
    fn take_jobs(&mut self) -> Vec<Job> {
        let (mut jobs, mut operations, mut bytes) = (Vec::new(), 0, 0);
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
