//! Times that are measured deep inside a handler and reported with its request.

use std::{cell::RefCell, time::Duration};

use tokio::time::Instant;

tokio::task_local! {
    static TIMING: RefCell<Timing>;
}

/// The times of one request.
#[derive(Debug, Default)]
pub struct Timing {
    /// Time in webhooks and flow control queues, which Kubernetes' latency SLI leaves out.
    pub(super) excluded: Duration,
    /// The number of [`ExcludedTime`] guards, and the start of the first. Webhooks are called concurrently.
    excluding: Option<(usize, Instant)>,
    /// The duration of each store transaction.
    pub(super) transactions: Vec<Duration>,
}

/// Runs the handler of a request and returns its times.
pub async fn measure<T>(handler: impl Future<Output = T>) -> (T, Timing) {
    TIMING.scope(RefCell::default(), async { (handler.await, TIMING.with(RefCell::take)) }).await
}

/// Does nothing outside a request.
fn update(change: impl FnOnce(&mut Timing)) {
    let _ = TIMING.try_with(|timing| change(&mut timing.borrow_mut()));
}

/// Records a store transaction of the current request.
pub fn record_transaction(elapsed: Duration) {
    update(|timing| timing.transactions.push(elapsed));
}

/// Excludes its lifetime from the latency SLI of the current request.
#[derive(Debug)]
pub struct ExcludedTime(());

impl ExcludedTime {
    /// Starts the excluded period.
    pub fn start() -> Self {
        update(|timing| timing.excluding.get_or_insert_with(|| (0, Instant::now())).0 += 1);
        Self(())
    }
}

impl Drop for ExcludedTime {
    fn drop(&mut self) {
        update(|timing| match timing.excluding.take() {
            Some((1, since)) => timing.excluded += since.elapsed(),
            Some((guards, since)) => timing.excluding = Some((guards - 1, since)),
            None => {}
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overlapping_exclusions_count_once() {
        let webhook = async |seconds| {
            let _excluded = ExcludedTime::start();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
        };
        let handler = async {
            futures::join!(webhook(2), webhook(3));
            tokio::time::sleep(Duration::from_secs(10)).await;
            webhook(1).await;
        };
        assert_eq!(measure(handler).await.1.excluded, Duration::from_secs(4));
    }
}
