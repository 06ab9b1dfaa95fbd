//! Reads that fall back to the store's MVCC history when the cache no longer has the requested state.

use std::sync::Arc;

use futures::StreamExt;
use storage::{EventKind, KeyRange, RangeRequest, SharedStore, StoreError, WatchRequest, WatchStream};

use super::{Cacher, Change, Cursor, Entry, Index, ListQuery, Listing, ResourceCache, RevisionExpired};

/// Maximum objects per read from the store.
const OBJECTS_PER_READ: usize = 2000;
/// Maximum changes per read from the cache.
const CHANGES_PER_READ: usize = 32;
/// Maximum revisions that a new watch may have to read from the store.
const MAX_REPLAYED_REVISIONS: u64 = 20_000;
/// The same for a watch of one node's Pods, plus [`REPLAYED_REVISIONS_PER_POD`]. Listing them again is cheaper than a
/// long replay, and all nodes reconnect at once when a server fails.
const MAX_REPLAYED_REVISIONS_OF_NODE: u64 = 1000;
const REPLAYED_REVISIONS_PER_POD: u64 = 4;

impl Cacher {
    /// Reads the objects that `select` accepts, from the cache if possible. Also returns the revision of that state.
    ///
    /// # Errors
    /// Fails if the revision is compacted, or the store cannot be read.
    pub async fn list(
        &self,
        cache: &ResourceCache,
        query: &ListQuery<'_>,
        select: &mut (dyn FnMut(&Entry) -> bool + Send),
    ) -> Result<(Listing, u64), StoreError> {
        // Read the revision first, so that the objects are at least this new.
        let latest = self.revision();
        if let Some(listing) = cache.query(query, select) {
            let revision = query.revision.unwrap_or(latest.max(listing.changed));
            // A compacted revision is rejected even if the cache still has that state.
            if query.revision.is_none() || revision >= self.store.compacted_revision() {
                return Ok((listing, revision));
            }
        }

        let (mut listing, mut range, mut revision) = (Listing::default(), cache.store_range(query), query.revision);
        loop {
            let wanted = query.limit - listing.entries.len();
            let limit = if query.selects_all { wanted.min(OBJECTS_PER_READ) } else { OBJECTS_PER_READ };
            let found = self.store.range(RangeRequest { revision, limit, ..RangeRequest::new(range.clone()) }).await?;
            revision = Some(found.revision);
            if query.selects_all {
                listing.total.get_or_insert(usize::try_from(found.count).unwrap_or(usize::MAX));
            }

            let entries = found.kvs.iter().filter_map(|kv| cache.entry(kv));
            listing.entries.extend(entries.filter(|entry| select(entry)).take(wanted).map(Arc::new));
            match found.kvs.last().filter(|_| found.more && listing.entries.len() < query.limit) {
                Some(last) => range.start = [&last.key[..], b"\0"].concat().into(),
                None => return Ok((Listing { changed: found.revision, ..listing }, found.revision)),
            }
        }
    }

    /// Follows the changes after the position of `cursor`.
    ///
    /// # Errors
    /// Fails if that position is too far in the past.
    pub fn follow(&self, cursor: Cursor) -> Result<ChangeStream, RevisionExpired> {
        let state = cursor.cache.state.read();
        let limit = match &cursor.index {
            Some((Index::Node, node)) if !node.is_empty() => {
                MAX_REPLAYED_REVISIONS_OF_NODE + REPLAYED_REVISIONS_PER_POD * state.objects.count_on_node(node) as u64
            }
            _ => MAX_REPLAYED_REVISIONS,
        };
        let replayable = self.revision().saturating_sub(limit).max(state.loaded);
        let oldest = state.history.log(cursor.index.as_ref()).since.min(replayable);
        drop(state);

        if cursor.after() < oldest {
            return Err(RevisionExpired { oldest });
        }
        Ok(ChangeStream { cursor, store: self.store.clone(), replay: None })
    }
}

/// A cursor that reads from the store while it is behind the cache's history.
pub struct ChangeStream {
    cursor: Cursor,
    store: SharedStore,
    replay: Option<WatchStream>,
}

impl ChangeStream {
    /// Returns the next changes, or none if all have been read. They may include some that do not match the index.
    ///
    /// # Errors
    /// Fails if the store has compacted unread changes, or the cache was reloaded.
    pub async fn read(&mut self) -> Result<Vec<Arc<Change>>, RevisionExpired> {
        loop {
            let expired = match self.cursor.read(CHANGES_PER_READ) {
                Ok(changes) => {
                    self.replay = None;
                    return Ok(changes);
                }
                Err(expired) => expired,
            };

            let changes = self.replay_revision().await.ok_or(expired)?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Returns the revision up to which all changes have been read.
    pub fn after(&self) -> u64 {
        self.cursor.after()
    }

    /// Waits for a notification of new changes. Wake-ups may be spurious.
    pub async fn changed(&mut self) {
        self.cursor.changed().await;
    }

    /// Reads the changes of the next revision from the store. Returns `None` if it cannot provide them.
    async fn replay_revision(&mut self) -> Option<Vec<Arc<Change>>> {
        if !self.cursor.is_continuous() {
            return None;
        }

        let cache = self.cursor.cache.clone();
        if self.replay.is_none() {
            let range = match &self.cursor.index {
                Some((Index::Key, key)) => KeyRange::key(cache.store_key(key)),
                Some((Index::Namespace, namespace)) => KeyRange::prefix(cache.store_key(&format!("{namespace}/"))),
                _ => KeyRange::prefix(cache.store_key("")),
            };
            let request = WatchRequest { range, start_revision: Some(self.cursor.after() + 1) };
            self.replay = Some(self.store.watch(request).ok()?);
        }

        // A replay is always ready, so it would not let other tasks run.
        tokio::task::coop::consume_budget().await;
        let batch = self.replay.as_mut()?.next().await?.ok()?;
        if batch.events.is_empty() {
            // The store's watch has caught up, and would now wait for live events.
            self.replay = None;
        }

        let mut changes = Vec::new();
        for event in batch.events.iter() {
            changes.extend(change_of(&cache, event).ok()?.map(Arc::new));
        }
        self.cursor.seek(self.cursor.after().max(batch.revision));
        Some(changes)
    }
}

/// Converts a store event without using cached objects. Returns `None` for an undecodable object.
///
/// # Errors
/// Fails if the previous version is compacted.
pub(super) fn change_of(cache: &ResourceCache, event: &storage::Event) -> Result<Option<Change>, StoreError> {
    let revision = event.kv.mod_revision;
    if event.prev_kv.is_none() && event.kv.version != 1 {
        return Err(StoreError::Compacted { requested: revision - 1, compacted: revision });
    }

    let before = event.prev_kv.as_ref().and_then(|kv| cache.entry(kv)).map(Arc::new);
    Ok(match event.kind {
        EventKind::Put => cache.entry(&event.kv).map(|entry| Change::put(Arc::new(entry), before)),
        EventKind::Delete => before.map(|before| Change::delete(before, revision)),
    })
}
