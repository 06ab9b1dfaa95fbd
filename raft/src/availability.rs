//! Whether this member is available to clients: it is in service and in contact with a quorum.
//!
//! An unavailable member rejects requests and ends watches, so that clients reconnect to another member instead of
//! waiting for events that this one does not receive.

use std::sync::Arc;

use parking_lot::Mutex;
use storage::StoreError;
use tokio_util::sync::CancellationToken;

use crate::{RaftStore, leader::CONTACT_TIMEOUT};

/// A shared handle to the token that watchers hold.
#[derive(Debug, Clone, Default)]
pub(crate) struct Availability(Arc<Mutex<CancellationToken>>);

impl Availability {
    /// Returns a token that is cancelled when this member becomes unavailable.
    pub(crate) fn token(&self) -> CancellationToken {
        self.0.lock().clone()
    }

    /// Cancels the token, or replaces a cancelled one.
    fn set(&self, available: bool) {
        let mut token = self.0.lock();
        if !available {
            token.cancel();
        } else if token.is_cancelled() {
            *token = CancellationToken::new();
        }
    }
}

/// Keeps the token up to date until the store closes.
pub(crate) async fn run(store: RaftStore) {
    let (mut service, mut quorum_lost) = (store.local.service.changes(), store.leadership.quorum_lost.subscribe());
    loop {
        let available = service.borrow_and_update().is_none() && !*quorum_lost.borrow_and_update();
        store.availability.set(available);
        tokio::select! {
            _ = service.changed() => {}
            _ = quorum_lost.changed() => {}
            () = store.local.closing.cancelled() => return store.availability.set(false),
        }
    }
}

impl RaftStore {
    /// Fails while this member is unavailable.
    pub(crate) fn check_available(&self) -> Result<(), StoreError> {
        self.local.service.check()?;
        if *self.leadership.quorum_lost.borrow() {
            let message = format!("this server has had no contact with a leader for {} s", CONTACT_TIMEOUT.as_secs());
            return Err(StoreError::Unavailable(message));
        }
        Ok(())
    }
}
