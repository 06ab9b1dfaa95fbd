//! The cached pages of the latest known version of a database.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use sqlite_proto::{Changes, PAGE_BYTES, Page};

/// The capacity that all caches of the process divide equally.
const TOTAL_PAGES: usize = (64 << 20) / PAGE_BYTES;
/// The smallest share.
const MIN_PAGES: usize = 32;

/// The number of caches in the process.
static CACHES: AtomicUsize = AtomicUsize::new(0);

/// A version of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Version {
    /// The servers' name for it.
    pub id: u64,
    pub size: u64,
    /// Counts the versions of this cache. Unlike the ID, it also increases when a cluster is restored.
    pub generation: u64,
}

/// Evicts approximately the least recently used pages: when the young half is full, it replaces the old half.
pub(crate) struct Cache {
    version: Version,
    young: HashMap<u32, Entry>,
    old: HashMap<u32, Entry>,
}

struct Entry {
    data: Bytes,
    /// The page has had this content since that generation or earlier.
    since: u64,
}

impl Cache {
    pub fn new() -> Self {
        CACHES.fetch_add(1, Ordering::Relaxed);
        Self { version: Version::default(), young: HashMap::new(), old: HashMap::new() }
    }

    pub fn version(&self) -> Version {
        self.version
    }

    /// Moves to another version. `changes` must include all pages that differ from the current one.
    pub fn advance(&mut self, id: u64, size: u64, changes: Option<Changes>) {
        self.version = Version { id, size, generation: self.version.generation + 1 };
        let Some(Changes { numbers, pages }) = changes else {
            self.young = HashMap::new();
            self.old = HashMap::new();
            return;
        };

        for number in numbers {
            self.young.remove(&number);
            self.old.remove(&number);
        }
        self.fill(self.version, &pages);
    }

    /// Returns a page as of `version`, which may be an earlier one of this cache.
    pub fn get(&mut self, version: Version, number: u32) -> Option<Bytes> {
        if let Some(entry) = self.old.remove(&number) {
            self.insert(number, entry);
        }
        self.young.get(&number).filter(|entry| entry.since <= version.generation).map(|entry| entry.data.clone())
    }

    /// Adds pages of `version`, unless that is outdated.
    pub fn fill(&mut self, version: Version, pages: &[Page]) {
        if version != self.version {
            return;
        }

        for page in pages {
            // A slice would keep its whole message in memory.
            let data = Bytes::copy_from_slice(&page.data);
            self.old.remove(&page.number);
            self.insert(page.number, Entry { data, since: version.generation });
        }
    }

    fn insert(&mut self, number: u32, entry: Entry) {
        let share = (TOTAL_PAGES / CACHES.load(Ordering::Relaxed).max(1)).max(MIN_PAGES);
        if self.young.len() >= share / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        // Other caches have been created since it was filled.
        if self.old.len() > share {
            self.old = HashMap::new();
        }
        self.young.insert(number, entry);
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        CACHES.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(number: u32, content: &'static str) -> Page {
        Page { number, data: content.into() }
    }

    #[test]
    fn older_snapshot_neither_sees_nor_overwrites_newer_pages() {
        let mut cache = Cache::new();
        let old = cache.version();
        cache.fill(old, &[page(0, "same"), page(1, "old")]);
        cache.advance(7, 0, Some(Changes { numbers: vec![1], pages: vec![page(1, "new")] }));

        assert_eq!([cache.get(old, 0), cache.get(old, 1)], [Some("same".into()), None]);
        cache.fill(old, &[page(1, "old")]);
        assert_eq!(cache.get(cache.version(), 1), Some("new".into()));
    }

    #[test]
    fn scan_keeps_the_cache_bounded_and_spares_pages_in_use() {
        let mut cache = Cache::new();
        let version = cache.version();
        cache.fill(version, &[page(0, "root")]);
        for number in 1..3 * TOTAL_PAGES as u32 {
            cache.fill(version, &[page(number, "leaf")]);
            assert!(cache.get(version, 0).is_some());
        }
        assert!(cache.young.len() + cache.old.len() <= TOTAL_PAGES);
    }
}
