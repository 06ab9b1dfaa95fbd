//! Progress of running pulls and imports.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use image_reference::Reference;

use crate::Store;

/// The current phase of a pull or import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Counts compressed layer bytes.
    Downloading,
    /// Counts Wasm binaries that had no cached code.
    Compiling,
}

/// The counters of one pull or import.
#[derive(Debug, Default)]
pub struct Progress {
    received: AtomicU64,
    expected: AtomicU64,
    compiled: AtomicU64,
    compilations: AtomicU64,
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

    /// Counts a binary that needs compiling, which ends the download phase.
    pub fn expect_compilation(&self) {
        self.compilations.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a finished or failed compilation.
    pub fn finish_compilation(&self) {
        self.compiled.fetch_add(1, Ordering::Relaxed);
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
    /// Returns the phase of a running pull or import with its done and total counts, or `None` if there is none or its
    /// size is not known yet.
    pub fn progress(&self, reference: &str) -> Option<(Phase, u64, u64)> {
        let name = reference.parse::<Reference>().ok()?.to_string();
        let progress = self.pulling.lock().get(&name)?.clone();
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let compiling = (Phase::Compiling, load(&progress.compiled), load(&progress.compilations));
        let downloading = (Phase::Downloading, load(&progress.received), load(&progress.expected));
        [compiling, downloading].into_iter().find(|(_, _, total)| *total > 0)
    }

    /// Starts tracking the pull or import of `name`. The caller holds the lock for `name`.
    pub(crate) fn track_progress(&self, name: &str) -> ProgressGuard<'_> {
        let progress = Arc::<Progress>::default();
        self.pulling.lock().insert(name.to_owned(), progress.clone());
        ProgressGuard { store: self, name: name.to_owned(), progress }
    }
}
