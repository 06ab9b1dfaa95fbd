//! Matches the responses on a connection to their calls.

use std::{
    collections::BTreeMap,
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The calls of one connection that wait for a response `T`.
#[derive(Debug)]
pub struct PendingCalls<T> {
    next_id: AtomicU64,
    /// `None` once the connection is closed.
    callers: Mutex<Option<BTreeMap<u64, oneshot::Sender<T>>>>,
}

/// Removes a call whose future is dropped.
struct Guard<'a, T, C: Fn(u64)> {
    calls: &'a PendingCalls<T>,
    id: u64,
    cancel: C,
}

impl<T, C: Fn(u64)> Drop for Guard<'_, T, C> {
    fn drop(&mut self) {
        if self.calls.take(self.id).is_some() {
            (self.cancel)(self.id);
        }
    }
}

impl<T> Default for PendingCalls<T> {
    fn default() -> Self {
        Self { next_id: AtomicU64::new(0), callers: Mutex::new(Some(BTreeMap::new())) }
    }
}

impl<T> PendingCalls<T> {
    /// Passes a new ID to `send`, and returns the response with that ID, or `None` if the connection is closed first. If the future is
    /// dropped before either, `cancel` gets the ID.
    ///
    /// # Errors
    /// Returns the error of `send`.
    pub async fn call(&self, send: impl FnOnce(u64) -> io::Result<()>, cancel: impl Fn(u64)) -> io::Result<Option<T>> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (caller, response) = oneshot::channel();
        match self.callers.lock().as_mut() {
            Some(callers) => callers.insert(id, caller),
            None => return Ok(None),
        };

        let _guard = Guard { calls: self, id, cancel };
        send(id)?;
        Ok(response.await.ok())
    }

    /// Delivers a response. One without a caller is dropped, because a response and a cancellation can cross.
    pub fn complete(&self, id: u64, response: T) {
        if let Some(caller) = self.take(id) {
            let _ = caller.send(response);
        }
    }

    /// Ends all calls, including later ones.
    pub fn close(&self) {
        *self.callers.lock() = None;
    }

    /// Returns whether [`Self::close`] has been called.
    pub fn is_closed(&self) -> bool {
        self.callers.lock().is_none()
    }

    fn take(&self, id: u64) -> Option<oneshot::Sender<T>> {
        self.callers.lock().as_mut()?.remove(&id)
    }
}
