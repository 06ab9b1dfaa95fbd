//! The worker loop that takes keys from a queue and reconciles them.

use std::{error::Error, fmt::Debug, future::Future, hash::Hash, sync::Arc, time::Duration};

use apimachinery::selectors::SelectorError;
use component_base::{Panic, failpoint, panics};
use tokio::time::Instant;
use tracing::Instrument;

use super::{Context, Key, Queue, is_conflict, is_terminating_namespace, queue_metrics::QueueMetrics};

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
    /// The object has an invalid label selector.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// An object of this kind has no `spec`.
    #[error("{0} has no spec")]
    MissingSpec(&'static str),
    /// The cache still holds an owner that has been deleted.
    #[error("failed to adopt objects: {kind} {key} has been deleted")]
    OwnerDeleted {
        /// The owner's kind.
        kind: String,
        /// The owner's namespace and name.
        key: Key,
    },
    /// The reconcile panicked.
    #[error(transparent)]
    Panic(#[from] Panic),
    /// An error of a type that one controller defines.
    #[error(transparent)]
    Controller(Box<dyn Error + Send + Sync>),
}

impl SyncError {
    /// Wraps a controller's own error.
    pub fn controller(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Controller(Box::new(error))
    }
}

/// Spawns `count` workers that wait for the informers to sync and then call `sync` for each key in `queue`.
///
/// Each call runs in a `reconcile` span that records the controller `name` and the key. A panic is retried like an
/// error.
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
        let queue = queue.clone();
        let sync = sync.clone();
        let informers = context.informers.clone();
        let metrics = metrics.clone();
        context.tasks.spawn(name, async move {
            informers.synced().await;
            loop {
                process_next(name, &queue, &metrics, &*sync).await;
            }
        });
    }
}

/// Waits for the next key, reconciles it and releases it.
async fn process_next<T, F, Fut>(name: &'static str, queue: &Queue<T>, metrics: &QueueMetrics, sync: &F)
where
    T: Clone + Debug + Eq + Hash + Ord,
    F: Fn(T) -> Fut,
    Fut: Future<Output = Result<Outcome, SyncError>>,
{
    let key = queue.get().await;
    let started = Instant::now();
    let span = tracing::info_span!("reconcile", controller = name, ?key);
    let reconcile = async {
        failpoint::check(name);
        sync(key.clone()).await
    };
    let result = panics::catch(name, reconcile).instrument(span.clone()).await;
    let result = result.unwrap_or_else(|panic| Err(panic.into()));
    metrics.work.observe(started.elapsed().as_secs_f64());
    metrics.retries.inc_by(result.is_err().into());

    span.in_scope(|| handle_result(queue, &key, result));
    queue.done(&key);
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

#[cfg(test)]
mod tests {
    use component_base::{SystemClock, metrics::Metrics};

    use super::*;
    use crate::framework::WorkqueueMetrics;

    #[tokio::test(start_paused = true)]
    async fn panicked_reconcile_releases_its_key_and_is_retried_with_backoff() {
        let queue = Queue::new(Arc::new(SystemClock));
        let metrics = WorkqueueMetrics::new(&Metrics::new()).of_controller("test");
        let sync = |key| {
            let failures = queue.failures(&key);
            async move {
                assert!(failures >= 2, "injected panic");
                Ok(Outcome::Done)
            }
        };

        let started = Instant::now();
        queue.add("web");
        for expected_failures in [1, 2, 0] {
            let processed = tokio::time::timeout(Duration::from_secs(1), process_next("test", &queue, &metrics, &sync));
            processed.await.expect("the key is requeued");
            assert_eq!(queue.failures(&"web"), expected_failures);
        }

        assert_eq!(metrics.retries.get(), 2);
        assert!(started.elapsed() >= Duration::from_millis(5 + 10));
    }
}
