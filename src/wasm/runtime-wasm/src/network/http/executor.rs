//! Runs the background tasks of an HTTP connection.

use std::sync::Arc;

use hyper::rt::Executor;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::network::socket_limit::SocketPermit;

/// Its tasks hold the connection's permit, and end on `shutdown` even if they are blocked on a server that does not read.
#[derive(Clone)]
pub(super) struct ConnectionExecutor {
    _permit: Arc<SocketPermit>,
    shutdown: CancellationToken,
}

impl ConnectionExecutor {
    pub fn new(permit: SocketPermit, shutdown: CancellationToken) -> Self {
        Self { _permit: Arc::new(permit), shutdown }
    }

    /// Discards the task's result. hyper reports a connection's errors through its responses and their bodies.
    pub fn spawn(&self, task: impl Future + Send + 'static) -> JoinHandle<()> {
        let executor = self.clone();
        tokio::spawn(async move {
            executor.shutdown.run_until_cancelled(task).await;
            drop(executor);
        })
    }
}

impl<F: Future + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fairness::PodDescriptors, memory::MemoryBudget, network::socket_limit::SocketLimit};

    #[tokio::test]
    async fn blocked_task_holds_the_permit_until_shutdown() {
        let budget = MemoryBudget::with_limit(None);
        let shutdown = CancellationToken::new();
        let permit = SocketLimit::new(budget.clone(), PodDescriptors::with_capacity(1)).acquire().expect("a permit");
        let task = ConnectionExecutor::new(permit, shutdown.clone()).spawn(std::future::pending::<()>());
        tokio::task::yield_now().await;
        assert_ne!(budget.used(), 0);

        shutdown.cancel();

        task.await.expect("no panic");
        assert_eq!(budget.used(), 0);
    }
}
