//! Download progress of running pulls.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use crate::{Store, reference};

/// Counts compressed layer bytes.
#[derive(Debug, Default)]
pub struct Progress {
    received: AtomicU64,
    expected: AtomicU64,
}

impl Progress {
    /// Adds `bytes` to the expected total.
    pub fn expect(&self, bytes: u64) {
        self.expected.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds `bytes` to the received total.
    pub fn receive(&self, bytes: u64) {
        self.received.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Publishes a pull's progress until dropped.
pub struct ProgressGuard<'a> {
    store: &'a Store,
    name: String,
    progress: Arc<Progress>,
}

impl ProgressGuard<'_> {
    /// Returns the pull's counters.
    pub fn progress(&self) -> Arc<Progress> {
        self.progress.clone()
    }
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        self.store.pulling.lock().remove(&self.name);
    }
}

impl Store {
    /// Returns the received and total layer bytes of a running pull, or `None` if there is none or its size is not
    /// known yet.
    pub fn progress(&self, reference: &str) -> Option<(u64, u64)> {
        let name = reference::parse(reference).ok()?.whole();
        let progress = self.pulling.lock().get(&name)?.clone();
        let (received, expected) = (&progress.received, &progress.expected);
        Some((received.load(Ordering::Relaxed), expected.load(Ordering::Relaxed))).filter(|(_, expected)| *expected > 0)
    }

    /// Starts tracking the pull of `name`. Pulls of one name are serialized.
    pub(super) fn track_progress(&self, name: &str) -> ProgressGuard<'_> {
        let progress = Arc::<Progress>::default();
        self.pulling.lock().insert(name.to_owned(), progress.clone());
        ProgressGuard { store: self, name: name.to_owned(), progress }
    }
}
