//! A bounded cache whose entries expire.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::time::Instant;

/// Entries per generation. The cache holds at most twice as many.
const GENERATION_SIZE: usize = 4096;

/// The SHA-256 of a request, so that the cache retains no token.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Key([u8; 32]);

impl Key {
    pub fn of(request: &[u8]) -> Self {
        Self(digest(&SHA256, request).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

/// The recent generation comes first. When it is full, it replaces the older one.
pub struct TtlCache<T>(Mutex<[HashMap<Key, (Instant, T)>; 2]>);

impl<T: Clone> TtlCache<T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    pub fn get(&self, key: Key) -> Option<T> {
        let generations = self.0.lock();
        let (expiry, value) = generations.iter().find_map(|generation| generation.get(&key))?;
        (Instant::now() < *expiry).then(|| value.clone())
    }

    pub fn insert(&self, key: Key, value: T, ttl: Duration) {
        let Some(expiry) = Instant::now().checked_add(ttl).filter(|_| !ttl.is_zero()) else { return };
        let [recent, older] = &mut *self.0.lock();
        if recent.len() >= GENERATION_SIZE {
            *older = std::mem::take(recent);
        }
        recent.insert(key, (expiry, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_the_oldest_are_evicted() {
        let (cache, key) = (TtlCache::new(), |number: usize| Key::of(&number.to_le_bytes()));
        let last = 2 * GENERATION_SIZE;
        (0..=last).for_each(|number| cache.insert(key(number), number, Duration::from_secs(5)));
        assert_eq!([0, last - 1, last].map(|number| cache.get(key(number))), [None, Some(last - 1), Some(last)]);

        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(cache.get(key(last)), None);
    }
}
