//! A reader's position in the history of one resource.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Change, IndexValue, ResourceCache};

/// The requested revision is older than the retained history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionExpired {
    /// The oldest revision from which the history is complete.
    pub oldest: u64,
}

/// Reads the changes after a revision from the cache. It never blocks the cache: a slow reader misses changes instead.
#[derive(Debug)]
pub struct Cursor {
    pub(super) cache: Arc<ResourceCache>,
    pub(super) index: Option<IndexValue>,
    /// All changes up to this revision have been read.
    after: u64,
    /// The cache's number of loads when the cursor started.
    loads: u64,
    notifier: watch::Receiver<()>,
}

impl Cursor {
    pub(super) fn new(cache: Arc<ResourceCache>, index: Option<IndexValue>) -> Self {
        let mut state = cache.state.write();
        let (notifier, after, loads) = (state.history.subscribe(index.as_ref()), state.changed, state.loads);
        drop(state);
        Self { cache, index, after, loads, notifier }
    }

    /// Returns the unread changes without waiting. It stops at the first revision after `limit` changes.
    ///
    /// # Errors
    /// Fails if unread changes were evicted from the history, or the cache was reloaded.
    pub fn read(&mut self, limit: usize) -> Result<Vec<Arc<Change>>, RevisionExpired> {
        let state = self.cache.state.read();
        let log = state.history.log(self.index.as_ref());
        if self.loads != state.loads || self.after < log.since {
            return Err(RevisionExpired { oldest: log.since });
        }

        let mut changes = Vec::new();
        for change in log.after(self.after) {
            if changes.len() >= limit && change.revision > self.after {
                return Ok(changes);
            }
            self.after = change.revision;
            changes.push(change.clone());
        }
        self.after = self.after.max(state.changed);
        Ok(changes)
    }

    /// Continues after `revision`.
    pub fn seek(&mut self, revision: u64) {
        self.after = revision;
    }

    /// Skips all unread changes.
    pub fn restart(&mut self) {
        *self = self.cache.cursor(self.index.clone());
    }

    /// Returns the revision up to which all changes have been read.
    pub fn after(&self) -> u64 {
        self.after
    }

    /// Returns whether the unread changes continue the state that the reader knows. A reload breaks that: the store may
    /// have replaced a corrupt replica, or lost writes in a power cut.
    pub(super) fn is_continuous(&self) -> bool {
        let state = self.cache.state.read();
        self.loads == state.loads && self.after >= state.loaded
    }

    /// Waits for a notification of new changes. Wake-ups may be spurious.
    pub async fn changed(&mut self) {
        // Cannot fail: the sender lives in the cache for as long as this cursor does.
        let _ = self.notifier.changed().await;
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        if let Some(index) = &self.index {
            self.cache.state.write().history.unsubscribe(index);
        }
    }
}
