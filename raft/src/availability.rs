//! Whether this server serves clients: its copy of the store is right, and it belongs to a quorum, as far as it knows.
//!
//! One that does not refuses them and ends their watches, so that they turn to another server instead of waiting for news that
//! it does not get.

use std::sync::Arc;

use parking_lot::Mutex;
use storage::StoreError;
use tokio_util::sync::CancellationToken;

use crate::{RaftStore, leader::CUT_OFF};

/// What those who watch hold; clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Serving(Arc<Mutex<CancellationToken>>);

impl Serving {
    /// Cancelled as soon as this server does not serve.
    pub(crate) fn token(&self) -> CancellationToken {
        self.0.lock().clone()
    }

    /// Whether it serves from now on.
    fn set(&self, serves: bool) {
        let mut token = self.0.lock();
        if !serves {
            token.cancel();
        } else if token.is_cancelled() {
            *token = CancellationToken::new();
        }
    }
}

/// Keeps to it until the store closes.
pub(crate) async fn run(store: RaftStore) {
    let (mut service, mut cut_off) = (store.local.service.changes(), store.leadership.cut_off.subscribe());
    loop {
        let serves = service.borrow_and_update().is_none() && !*cut_off.borrow_and_update();
        store.serving.set(serves);
        tokio::select! {
            _ = service.changed() => {}
            _ = cut_off.changed() => {}
            () = store.local.closing.cancelled() => return store.serving.set(false),
        }
    }
}

impl RaftStore {
    /// Fails while this server does not serve.
    pub(crate) fn check_serving(&self) -> Result<(), StoreError> {
        self.local.service.check()?;
        if *self.leadership.cut_off.borrow() {
            let text = format!("this server has not heard from a leader for {} s", CUT_OFF.as_secs());
            return Err(StoreError::Unavailable(text));
        }
        Ok(())
    }
}
