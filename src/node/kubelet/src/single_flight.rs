//! Shares one call between concurrent callers with the same key.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

/// Runs at most one call per key at a time. A caller gets only the result of a call that began after it arrived, so
/// results are never staler than without sharing.
pub struct SingleFlight<T>(Mutex<HashMap<String, Weak<Flight<T>>>>);

struct Flight<T> {
    /// The number of calls that have begun.
    calls: AtomicU64,
    /// The number and result of the latest call that has finished.
    latest: tokio::sync::Mutex<Option<(u64, T)>>,
}

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> SingleFlight<T> {
    /// Returns the result of `call`, or of an equivalent call of another caller.
    pub async fn run(&self, key: &str, call: impl Future<Output = T>) -> T {
        let flight = self.flight(key);
        let calls_before = flight.calls.load(Ordering::SeqCst);
        let mut latest = flight.latest.lock().await;
        if let Some((_, result)) = latest.as_ref().filter(|(number, _)| *number > calls_before) {
            return result.clone();
        }

        let number = flight.calls.fetch_add(1, Ordering::SeqCst) + 1;
        latest.insert((number, call.await)).1.clone()
    }

    fn flight(&self, key: &str) -> Arc<Flight<T>> {
        let mut flights = self.0.lock();
        flights.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let flight = Arc::new(Flight { calls: AtomicU64::new(0), latest: None.into() });
            flights.retain(|_, flight| flight.strong_count() > 0);
            flights.insert(key.to_owned(), Arc::downgrade(&flight));
            flight
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn callers_that_arrive_during_a_call_share_the_next_one() {
        let flights = SingleFlight::default();
        let calls = AtomicU64::new(0);
        let call = || async {
            let number = calls.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            number
        };

        let results = join_all(["a", "a", "b", "a"].map(|key| flights.run(key, call()))).await;
        assert_eq!(results, [0, 2, 1, 2]);
        assert_eq!(flights.run("a", call()).await, 3);
        assert_eq!(flights.0.lock().len(), 1);
    }
}
