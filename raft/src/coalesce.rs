//! Request coalescing: concurrent callers share one query.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

/// Shares the result of one query among all callers that arrived before the query started. Callers that arrive while a
/// query is in flight wait and share the next one.
pub(crate) struct Coalescer<T>(Mutex<State<T>>);

struct State<T> {
    in_flight: bool,
    waiting: Vec<oneshot::Sender<T>>,
}

impl<T> Default for Coalescer<T> {
    fn default() -> Self {
        Self(Mutex::new(State { in_flight: false, waiting: Vec::new() }))
    }
}

impl<T: Clone + Send + 'static> Coalescer<T> {
    /// Joins the next query, which runs in a task on `tasks`. Returns `None` if that task is aborted.
    pub(crate) async fn call<F>(
        self: &Arc<Self>,
        tasks: &TaskTracker,
        query: impl Fn() -> F + Send + 'static,
    ) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let start_worker = {
            let mut state = self.0.lock();
            state.waiting.push(sender);
            !std::mem::replace(&mut state.in_flight, true)
        };
        if start_worker {
            // Use a separate task, so that cancelling this caller does not cancel the query for the others.
            tasks.spawn(Worker { coalescer: self.clone(), finished: false }.run(query));
        }
        result.await.ok()
    }
}

/// Runs queries until no caller is waiting. However it ends, the next caller starts a new worker.
struct Worker<T> {
    coalescer: Arc<Coalescer<T>>,
    finished: bool,
}

impl<T: Clone + Send + 'static> Worker<T> {
    async fn run<F>(mut self, query: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = T> + Send + 'static,
    {
        loop {
            let waiting = {
                let mut state = self.coalescer.0.lock();
                if state.waiting.is_empty() {
                    state.in_flight = false;
                    self.finished = true;
                    return;
                }
                std::mem::take(&mut state.waiting)
            };

            let result = query().await;
            for waiter in waiting {
                // The caller may have been cancelled.
                let _ = waiter.send(result.clone());
            }
        }
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        if !self.finished {
            // Dropping the senders wakes the waiting callers with `None`.
            *self.coalescer.0.lock() = State { in_flight: false, waiting: Vec::new() };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn callers_during_a_query_share_the_next_one() {
        let (coalescer, gate) = (Arc::new(Coalescer::default()), Arc::new(Semaphore::new(0)));
        let queries = Arc::new(AtomicU64::new(0));
        let call = || {
            let (coalescer, gate, queries) = (coalescer.clone(), gate.clone(), queries.clone());
            async move {
                coalescer
                    .call(&TaskTracker::new(), move || {
                        let (gate, queries) = (gate.clone(), queries.clone());
                        async move {
                            let number = queries.fetch_add(1, Ordering::SeqCst) + 1;
                            gate.acquire().await.unwrap().forget();
                            number
                        }
                    })
                    .await
            }
        };
        let first = tokio::spawn(call());
        while queries.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        let later: Vec<_> = (0..10).map(|_| tokio::spawn(call())).collect();
        tokio::task::yield_now().await;
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), Some(1));

        for result in join_all(later).await {
            assert_eq!(result.unwrap(), Some(2));
        }
        assert_eq!(queries.load(Ordering::SeqCst), 2);
        gate.add_permits(1);
        assert_eq!(call().await, Some(3));
    }
}
