//! One question for all who ask it at the same time.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

/// Answers whoever asks with one answer for many: an answer holds for everybody who asked before its question was put. While
/// a question is under way, the next askers wait, and share the one after.
pub(crate) struct Batch<T>(Mutex<State<T>>);

struct State<T> {
    asking: bool,
    waiting: Vec<oneshot::Sender<T>>,
}

impl<T> Default for Batch<T> {
    fn default() -> Self {
        Self(Mutex::new(State { asking: false, waiting: Vec::new() }))
    }
}

impl<T: Clone + Send + 'static> Batch<T> {
    /// Asks, in a task of `tasks`; `None` when the question was broken off.
    pub(crate) async fn ask<F>(
        self: &Arc<Self>,
        tasks: &TaskTracker,
        question: impl Fn() -> F + Send + 'static,
    ) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let (to, answer) = oneshot::channel();
        let puts = {
            let mut state = self.0.lock();
            state.waiting.push(to);
            !std::mem::replace(&mut state.asking, true)
        };
        if puts {
            // A task of its own: whoever asks may give up, but not for the others.
            tasks.spawn(Asking { batch: self.clone(), ended: false }.put(question));
        }
        answer.await.ok()
    }
}

/// Puts questions until nobody waits; however it ends, the next asker begins anew.
struct Asking<T> {
    batch: Arc<Batch<T>>,
    ended: bool,
}

impl<T: Clone + Send + 'static> Asking<T> {
    async fn put<F>(mut self, question: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = T> + Send + 'static,
    {
        loop {
            let waiting = {
                let mut state = self.batch.0.lock();
                if state.waiting.is_empty() {
                    state.asking = false;
                    self.ended = true;
                    return;
                }
                std::mem::take(&mut state.waiting)
            };
            let answer = question().await;
            for asker in waiting {
                // It may have given up.
                let _ = asker.send(answer.clone());
            }
        }
    }
}

impl<T> Drop for Asking<T> {
    fn drop(&mut self) {
        if !self.ended {
            // Whoever waits is told by this that there is no answer.
            *self.batch.0.lock() = State { asking: false, waiting: Vec::new() };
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
    async fn who_asks_while_a_question_is_under_way_shares_the_next() {
        let (batch, gate) = (Arc::new(Batch::default()), Arc::new(Semaphore::new(0)));
        let asked = Arc::new(AtomicU64::new(0));
        let ask = || {
            let (batch, gate, asked) = (batch.clone(), gate.clone(), asked.clone());
            async move {
                batch
                    .ask(&TaskTracker::new(), move || {
                        let (gate, asked) = (gate.clone(), asked.clone());
                        async move {
                            let number = asked.fetch_add(1, Ordering::SeqCst) + 1;
                            gate.acquire().await.unwrap().forget();
                            number
                        }
                    })
                    .await
            }
        };
        let first = tokio::spawn(ask());
        while asked.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let later: Vec<_> = (0..10).map(|_| tokio::spawn(ask())).collect();
        tokio::task::yield_now().await;
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), Some(1));
        for answer in join_all(later).await {
            assert_eq!(answer.unwrap(), Some(2));
        }
        assert_eq!(asked.load(Ordering::SeqCst), 2);
        gate.add_permits(1);
        assert_eq!(ask().await, Some(3));
    }
}
