//! The channel between a request's handler and the instance that serves it, in one allocation.
//!
//! The guest's result travels one way. The end of the client's interest travels the other.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::call::GuestResult;
use crate::memory::Evictable;

/// Creates the two ends for one attempt. The first result clears `evictable`.
pub(super) fn channel(evictable: Option<Evictable>) -> (Responder, Receiver) {
    let state = State { result: None, has_responded: false, responders: 1, has_receiver: true };
    let shared = Arc::new(Shared { state: Mutex::new(state), changed: Notify::new(), evictable });
    (Responder(shared.clone()), Receiver(shared))
}

struct Shared {
    state: Mutex<State>,
    changed: Notify,
    evictable: Option<Evictable>,
}

struct State {
    /// The first result, until it is received.
    result: Option<GuestResult>,
    has_responded: bool,
    responders: usize,
    has_receiver: bool,
}

impl Shared {
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let output = change(&mut self.state.lock());
        self.changed.notify_waiters();
        output
    }

    async fn wait_until(&self, condition: fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }
}

/// The instance's end. If all clones are dropped without a result, the instance has failed.
pub(super) struct Responder(Arc<Shared>);

impl Responder {
    /// Delivers `result`, unless there was an earlier one or the client has disconnected.
    pub fn send(&self, result: GuestResult) {
        if let Some(evictable) = &self.0.evictable {
            evictable.set(false);
        }

        let mut state = self.0.state.lock();
        if state.has_receiver && !state.has_responded {
            state.has_responded = true;
            state.result = Some(result);
            drop(state);
            self.0.changed.notify_waiters();
        }
    }

    pub fn has_responded(&self) -> bool {
        self.0.state.lock().has_responded
    }

    /// Returns whether the [`Receiver`] has been dropped.
    pub fn is_closed(&self) -> bool {
        !self.0.state.lock().has_receiver
    }

    /// Resolves when the [`Receiver`] has been dropped.
    pub async fn closed(&self) {
        self.0.wait_until(|state| !state.has_receiver).await;
    }
}

impl Clone for Responder {
    fn clone(&self) -> Self {
        self.0.state.lock().responders += 1;
        Self(self.0.clone())
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.0.update(|state| state.responders -= 1);
    }
}

/// The handler's end.
pub(super) struct Receiver(Arc<Shared>);

impl Receiver {
    /// Returns the first result, or `None` if the instance has ended without one.
    pub async fn receive(&self) -> Option<GuestResult> {
        self.0.wait_until(|state| state.has_responded || state.responders == 0).await;
        self.0.state.lock().result.take()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // An unreceived body must be dropped now, so that the guest's writes fail instead of blocking.
        let _unreceived = self.0.update(|state| {
            state.has_receiver = false;
            state.result.take()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, poll};

    use super::*;
    use crate::http::{Response, call::NoResponse, full_body};

    /// Returns a response that holds a clone of `marker`.
    fn response(marker: &Arc<()>) -> Response {
        let mut response = Response::new(full_body(""));
        response.extensions_mut().insert(marker.clone());
        response
    }

    #[tokio::test]
    async fn first_result_wakes_the_receiver() {
        let (responder, receiver) = channel(None);
        let received = tokio::spawn(async move { matches!(receiver.receive().await, Some(Ok(_))) });
        tokio::task::yield_now().await;

        responder.send(Ok(response(&Arc::default())));
        responder.send(Err(NoResponse::NotSet));

        assert!(received.await.expect("no panic"));
    }

    #[tokio::test]
    async fn receiver_fails_after_the_last_responder() {
        let (responder, receiver) = channel(None);
        let clone = responder.clone();
        let mut received = pin!(receiver.receive());

        drop(responder);
        assert!(poll!(received.as_mut()).is_pending());
        drop(clone);
        assert!(matches!(received.now_or_never(), Some(None)));
    }

    #[test]
    fn dropped_receiver_closes_the_channel_and_discards_responses() {
        let marker = Arc::new(());
        let (early, receiver) = channel(None);
        early.send(Ok(response(&marker)));
        assert!(early.closed().now_or_never().is_none());
        drop(receiver);
        assert!(early.closed().now_or_never().is_some());

        let (late, receiver) = channel(None);
        drop(receiver);
        late.send(Ok(response(&marker)));

        assert_eq!(Arc::strong_count(&marker), 1);
    }

    #[test]
    fn exchange_takes_one_allocation() {
        let (_, allocations) = fuzzer::count_allocations(|| {
            let (responder, receiver) = channel(None);
            responder.send(Err(NoResponse::NotSet));
            receiver.receive().now_or_never().is_some()
        });

        assert_eq!(allocations, 1);
    }
}
