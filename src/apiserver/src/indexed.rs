//! Indexes that are derived from the watch cache and updated one change at a time.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cacher::{Cacher, Cursor, Entry, ResourceCache, Scope};

/// Maximum changes taken from the history at once.
const BATCH_SIZE: usize = 256;

/// A data structure that mirrors some resources of one API group.
pub trait Index: Default {
    /// The API group.
    const GROUP: &str;
    /// The plural names of built-in resources.
    const RESOURCES: &[&str];

    /// Adds or replaces an object.
    fn put(&mut self, resource: &str, entry: &Entry);

    /// Removes an object.
    fn delete(&mut self, resource: &str, entry: &Entry);
}

/// An [`Index`] that is never older than the watch cache, because each read first applies the pending changes.
pub struct Indexed<I> {
    caches: Vec<Arc<ResourceCache>>,
    state: Mutex<State<I>>,
}

struct State<I> {
    index: I,
    /// One cursor per resource.
    cursors: Vec<Cursor>,
}

impl<I: Index> Indexed<I> {
    /// Indexes the current contents of `cacher`.
    pub fn new(cacher: &Cacher) -> Self {
        let cache = |resource: &&str| cacher.resource(I::GROUP, resource).expect("built-in resources are cached");
        let caches: Vec<_> = I::RESOURCES.iter().map(cache).collect();
        Self { state: Mutex::new(State::build(&caches)), caches }
    }

    /// Calls `read` with the current index. It runs under a lock, so it must be brief and must not read again.
    pub fn read<T>(&self, read: impl FnOnce(&I) -> T) -> T {
        let mut state = self.state.lock();
        if !state.catch_up() {
            *state = State::build(&self.caches);
        }
        read(&state.index)
    }

    /// Applies changes as they happen, forever. Without it, the index of a busy resource is rebuilt whenever more
    /// changes occur between two reads than the history holds.
    pub async fn follow(&self) {
        let follow = |cache: &Arc<ResourceCache>| {
            let mut changes = cache.snapshot(&Scope::All).1;
            async move {
                loop {
                    self.read(|_| ());
                    changes.changed().await;
                }
            }
        };
        let _: Vec<()> = futures::future::join_all(self.caches.iter().map(follow)).await;
    }
}

impl<I: Index> State<I> {
    fn build(caches: &[Arc<ResourceCache>]) -> Self {
        let mut state = Self { index: I::default(), cursors: Vec::new() };
        for (resource, cache) in I::RESOURCES.iter().zip(caches) {
            let (entries, cursor) = cache.snapshot(&Scope::All);
            entries.iter().for_each(|entry| state.index.put(resource, entry));
            state.cursors.push(cursor);
        }
        state
    }

    /// Applies the pending changes. Returns `false` if some have left the history.
    fn catch_up(&mut self) -> bool {
        for (resource, cursor) in I::RESOURCES.iter().zip(&mut self.cursors) {
            loop {
                let Ok(changes) = cursor.read(BATCH_SIZE) else { return false };
                for change in &changes {
                    if change.deleted {
                        self.index.delete(resource, &change.entry);
                    } else {
                        self.index.put(resource, &change.entry);
                    }
                }
                if changes.len() < BATCH_SIZE {
                    break;
                }
            }
        }
        true
    }
}
