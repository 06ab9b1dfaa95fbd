//! The worker loop that takes keys from a queue and reconciles them.

use std::{fmt::Debug, future::Future, hash::Hash, sync::Arc, time::Duration};

use tokio::time::Instant;
use tracing::Instrument;

use super::{Context, Queue, is_conflict, is_terminating_namespace};

/// The result of a successful reconcile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing more to do until a watched object changes.
    Done,
    /// Reconcile the key again after this delay.
    RequeueAfter(Duration),
}

impl From<Option<Duration>> for Outcome {
    fn from(delay: Option<Duration>) -> Self {
        delay.map_or(Self::Done, Self::RequeueAfter)
    }
}

/// A failed reconcile. The key is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// An API request failed.
    #[error(transparent)]
    Api(#[from] kube::Error),
    /// Any other failure, described by a message.
    #[error("{0}")]
    Other(String),
}

/// Spawns `count` workers that wait for the informers to sync and then call `sync` for each key in `queue`.
///
/// Each call runs in a `reconcile` span that records the controller `name` and the key.
pub fn spawn_workers<T, F, Fut>(context: &Context, name: &'static str, count: usize, queue: &Queue<T>, sync: F)
where
    T: Clone + Debug + Eq + Hash + Ord + Send + Sync + 'static,
    F: Fn(T) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Outcome, SyncError>> + Send + 'static,
{
    let sync = Arc::new(sync);
    let metrics = context.metrics.of_controller(name);
    queue.instrument(metrics.clone());
    let delayed = queue.clone();
    context.clock_jumps.add(move || delayed.requeue_delayed());

    for _ in 0..count {
        let (queue, sync, informers, metrics) =
            (queue.clone(), sync.clone(), context.informers.clone(), metrics.clone());
        context.tasks.spawn(name, async move {
            informers.synced().await;
            loop {
                let key = queue.get().await;
                let started = Instant::now();
                let span = tracing::info_span!("reconcile", controller = name, ?key);
                let result = async { sync(key.clone()).await }.instrument(span.clone()).await;
                metrics.work.observe(started.elapsed().as_secs_f64());
                metrics.retries.inc_by(result.is_err().into());

                span.in_scope(|| handle_result(&queue, &key, result));
                queue.done(&key);
            }
        });
    }
}

/// Requeues `key` or resets its backoff, depending on the result of a reconcile.
fn handle_result<T: Clone + Debug + Eq + Hash + Ord>(queue: &Queue<T>, key: &T, result: Result<Outcome, SyncError>) {
    match result {
        Ok(outcome) => {
            queue.forget(key);
            if let Outcome::RequeueAfter(delay) = outcome {
                queue.add_after(key.clone(), delay);
            }
        }
        Err(SyncError::Api(error)) if is_terminating_namespace(&error) => {
            tracing::debug!(%error, "namespace is terminating; dropping key");
            queue.forget(key);
        }
        Err(error) => {
            match &error {
                SyncError::Api(error) if is_conflict(error) => tracing::debug!(%error, "write conflict; retrying"),
                // Repeat the key, because the span is disabled when the log level is `warn`.
                _ => tracing::warn!(?key, %error, "failed to reconcile; retrying"),
            }
            queue.add_rate_limited(key.clone());
        }
    }
}
