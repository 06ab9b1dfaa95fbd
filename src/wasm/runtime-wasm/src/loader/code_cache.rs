//! Unloads the machine code of idle handler components, such as those that serve HTTP.
//!
//! A loaded component holds a descriptor, three memory maps and a few hundred kilobytes. Loading it again maps the compiled file
//! and links it, which a request can afford. Nothing is compiled.

use std::{
    cmp::Reverse,
    convert::Infallible,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// This many of the most recent components stay loaded even if they are idle.
const LOADED_MIN: usize = 32;
/// Any other component stays loaded for this long after a request, and at most twice as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Decides which components are loaded.
pub(crate) struct CodeCache<T> {
    loaded: Mutex<Vec<Weak<Slot<T>>>>,
    loaded_max: usize,
    has_surplus: Notify,
}

/// The code of one component, if it is loaded.
pub(crate) struct Slot<T>(Mutex<Option<Entry<T>>>);

struct Entry<T> {
    code: Arc<T>,
    /// The time of the last request, or else of loading.
    touched_at: Instant,
    was_requested: bool,
}

impl<T> Slot<T> {
    /// Returns the code if it is loaded, without counting as a request.
    pub fn peek(&self) -> Option<Arc<T>> {
        self.0.lock().as_ref().map(|entry| entry.code.clone())
    }
}

impl<T> CodeCache<T> {
    /// Beyond `loaded_max`, even busy components are unloaded.
    pub fn new(loaded_max: usize) -> Self {
        Self { loaded: Mutex::default(), loaded_max: loaded_max.max(LOADED_MIN), has_surplus: Notify::new() }
    }

    /// Returns an upper bound of the number of loaded components.
    pub fn loaded(&self) -> usize {
        self.loaded.lock().len()
    }

    /// Adds a component that has had no request yet.
    pub fn insert(&self, code: T) -> Arc<Slot<T>> {
        let entry = Entry { code: Arc::new(code), touched_at: Instant::now(), was_requested: false };
        let slot = Arc::new(Slot(Mutex::new(Some(entry))));
        self.track(&slot);
        slot
    }

    /// Returns the code for a request. Concurrent callers wait for one call of `load`.
    pub fn get<E>(&self, slot: &Arc<Slot<T>>, load: impl FnOnce() -> Result<T, E>) -> Result<Arc<T>, E> {
        let mut entry = slot.0.lock();
        if let Some(entry) = &mut *entry {
            entry.touched_at = Instant::now();
            entry.was_requested = true;
            return Ok(entry.code.clone());
        }

        let code = Arc::new(load()?);
        *entry = Some(Entry { code: code.clone(), touched_at: Instant::now(), was_requested: true });
        drop(entry);
        self.track(slot);
        Ok(code)
    }

    /// Unloads components as they become idle. It has a timer only while more than [`LOADED_MIN`] are loaded.
    pub async fn run(&self) -> Infallible {
        loop {
            self.has_surplus.notified().await;
            tokio::time::sleep(IDLE_TIMEOUT).await;
            self.trim(&mut self.loaded.lock());
        }
    }

    fn track(&self, slot: &Arc<Slot<T>>) {
        let mut loaded = self.loaded.lock();
        loaded.push(Arc::downgrade(slot));
        self.trim(&mut loaded);
    }

    fn trim(&self, loaded: &mut Vec<Weak<Slot<T>>>) {
        let mut slots: Vec<_> = loaded.drain(..).filter_map(|slot| slot.upgrade()).collect();
        slots.sort_by_cached_key(|slot| Reverse(slot.0.lock().as_ref().map(|entry| entry.touched_at)));

        let now = Instant::now();
        let is_busy = |entry: &Entry<T>| entry.was_requested && now.duration_since(entry.touched_at) < IDLE_TIMEOUT;
        for slot in slots {
            let mut entry = slot.0.lock();
            if loaded.len() < LOADED_MIN || loaded.len() < self.loaded_max && entry.as_ref().is_some_and(is_busy) {
                loaded.push(Arc::downgrade(&slot));
            } else {
                *entry = None;
            }
        }

        if loaded.len() > LOADED_MIN {
            self.has_surplus.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    /// Inserts the numbers below `count`, a millisecond apart.
    async fn fill(cache: &CodeCache<usize>, count: usize) -> Vec<Arc<Slot<usize>>> {
        let mut slots = Vec::new();
        for number in 0..count {
            advance(Duration::from_millis(1)).await;
            slots.push(cache.insert(number));
        }
        slots
    }

    async fn request(cache: &CodeCache<usize>, slots: &[Arc<Slot<usize>>]) {
        for (number, slot) in slots.iter().enumerate() {
            advance(Duration::from_millis(1)).await;
            assert_eq!(cache.get(slot, || Ok::<_, ()>(number)), Ok(Arc::new(number)));
        }
    }

    fn loaded(slots: &[Arc<Slot<usize>>]) -> Vec<usize> {
        slots.iter().filter_map(|slot| slot.0.lock().as_ref().map(|entry| *entry.code)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_newest_components_stay_loaded_without_requests() {
        let cache = CodeCache::new(1000);

        let slots = fill(&cache, 100).await;

        assert_eq!(loaded(&slots), Vec::from_iter(68..100));
        assert_eq!(cache.get(&slots[99], || Err("loaded again")), Ok(Arc::new(99)));
        assert_eq!(cache.get(&slots[0], || Err("unreadable")), Err("unreadable"));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_components_stay_loaded_up_to_the_maximum_and_until_they_are_idle() {
        let cache = CodeCache::new(80);
        let slots = fill(&cache, 100).await;

        request(&cache, &slots).await;
        assert_eq!(loaded(&slots), Vec::from_iter(20..100));

        let _ = timeout(2 * IDLE_TIMEOUT, cache.run()).await;
        assert_eq!(loaded(&slots), Vec::from_iter(68..100));
    }
}
