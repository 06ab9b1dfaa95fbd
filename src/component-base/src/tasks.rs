//! Named tasks that shut down together.

use std::future::Future;

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

/// The tasks of one role. Each runs in a tracing span with its name, and [`Tasks::drain`] stops and awaits them all.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a token that is cancelled when shutdown begins. Tasks that need to clean up select on it.
    pub fn stopping(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Spawns `future`, and drops it if shutdown begins before it completes.
    pub fn spawn<F>(&self, name: &'static str, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = self.stop.clone();
        let task = async move {
            tokio::select! {
                () = future => {}
                () = stop.cancelled() => {}
            }
        };
        self.tracker.spawn(task.instrument(tracing::info_span!("task", name)));
    }

    /// Spawns `future` and lets it run to completion. It must watch [`Tasks::stopping`] itself.
    pub fn spawn_graceful<F>(&self, name: &'static str, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tracker.spawn(future.instrument(tracing::info_span!("task", name)));
    }

    /// Begins shutdown and waits for every task to finish.
    pub async fn drain(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
