//! Latches the first fatal storage error.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use storage::StoreError;
use tokio_util::sync::CancellationToken;

/// The error that stopped the store, if any. openraft passes storage errors on only as strings. This keeps the typed
/// error, so that every later request can report the affected file.
#[derive(Debug, Clone, Default)]
pub(crate) struct Failure {
    first: Arc<OnceLock<StoreError>>,
    failed: CancellationToken,
}

impl Failure {
    /// Logs `error`, stores it if it is the first, and wraps the stored error for openraft.
    pub(crate) fn record(&self, error: StoreError) -> io::Error {
        tracing::error!(%error, "the store failed");
        let first = self.first.get_or_init(|| error);
        self.failed.cancel();
        io::Error::other(first.clone())
    }

    /// Returns the stored error, if any.
    pub(crate) fn get(&self) -> Option<StoreError> {
        self.first.get().cloned()
    }

    /// Waits for a failure.
    pub(crate) async fn wait(&self) -> StoreError {
        self.failed.cancelled().await;
        self.get().expect("the error is stored before the token is cancelled")
    }

    /// Returns the stored error, if any, as an `io::Error`.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.get().map_or(Ok(()), |error| Err(io::Error::other(error)))
    }

    /// Returns the stored error, or else wraps openraft's error.
    pub(crate) fn or(&self, stopped: &dyn std::error::Error) -> StoreError {
        self.get().unwrap_or_else(|| StoreError::Unavailable(format!("Raft has stopped: {stopped}")))
    }
}
