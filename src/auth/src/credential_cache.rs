//! A bounded cache of credentials whose signature has been verified.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

/// Entries per generation. The cache holds at most twice as many, of about 1 kB each.
const GENERATION_SIZE: usize = 2048;

type Generation<T> = HashMap<[u8; 32], Arc<T>>;

/// Maps the SHA-256 of a credential to its verified contents, so that it retains no secret.
///
/// Only facts that cannot change may be cached: callers check expiry and revocation on every use. When the recent
/// generation is full it replaces the older one, which evicts the credentials that were not used in between.
pub(crate) struct CredentialCache<T> {
    generations: Mutex<Generations<T>>,
}

struct Generations<T> {
    recent: Generation<T>,
    older: Generation<T>,
}

impl<T> CredentialCache<T> {
    pub(crate) fn new() -> Self {
        Self { generations: Mutex::new(Generations { recent: HashMap::new(), older: HashMap::new() }) }
    }

    /// Returns the cached contents of `credential`, or calls `verify`. Failures are not cached, so invalid credentials
    /// cannot evict valid ones.
    pub(crate) fn get_or_verify<E>(
        &self,
        credential: &[u8],
        verify: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        let mut key = [0; 32];
        key.copy_from_slice(digest(&SHA256, credential).as_ref());

        let older = {
            let mut generations = self.generations.lock();
            if let Some(verified) = generations.recent.get(&key) {
                return Ok(verified.clone());
            }
            generations.older.remove(&key)
        };
        let verified = match older {
            Some(verified) => verified,
            None => Arc::new(verify()?),
        };

        let mut generations = self.generations.lock();
        if generations.recent.len() >= GENERATION_SIZE {
            generations.older = std::mem::take(&mut generations.recent);
        }
        generations.recent.insert(key, verified.clone());
        Ok(verified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the lookup had to verify the credential.
    fn misses(cache: &CredentialCache<usize>, credential: usize) -> bool {
        let mut verified = false;
        let contents = cache.get_or_verify(&credential.to_le_bytes(), || {
            verified = true;
            Ok::<_, ()>(credential)
        });
        assert_eq!(contents, Ok(Arc::new(credential)));
        verified
    }

    #[test]
    fn credentials_in_use_stay_cached_and_others_are_evicted() {
        let cache = CredentialCache::new();
        assert!(misses(&cache, 0));
        for credential in 1..3 * GENERATION_SIZE {
            assert!(misses(&cache, credential));
            assert!(!misses(&cache, 0));
        }

        assert!(misses(&cache, 1));
        let generations = cache.generations.lock();
        assert!(generations.recent.len() + generations.older.len() <= 2 * GENERATION_SIZE);
    }

    #[test]
    fn failures_are_not_cached() {
        let cache = CredentialCache::new();
        assert_eq!(cache.get_or_verify(&7_usize.to_le_bytes(), || Err("invalid")), Err("invalid"));
        assert!(misses(&cache, 7));
    }
}
