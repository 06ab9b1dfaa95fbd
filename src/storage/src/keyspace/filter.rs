//! An in-memory Bloom filter of all keys. It spares a new key the index lookup, which would have to search every SST
//! file.
//!
//! The filter takes 512 KiB and keys are never removed from it. With hundreds of thousands of keys it yields some false
//! positives, which only cost a lookup.

use std::hash::{BuildHasher, RandomState};

use super::{
    layout::{split_version_key, unescape},
    view::View,
};
use crate::StoreError;

const BITS: u64 = 4 << 20;
/// Number of hash functions. The false positive rate stays below 2% at 400,000 keys.
const BITS_PER_KEY: u64 = 4;

/// A Bloom filter over keys.
#[derive(Debug)]
pub(super) struct BloomFilter {
    bits: Vec<u64>,
    hasher: RandomState,
}

impl BloomFilter {
    /// Builds the filter from all keys in `view`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn build(view: &View<'_>) -> Result<Self, StoreError> {
        let mut filter = Self { bits: vec![0; (BITS / 64) as usize], hasher: RandomState::new() };
        let mut cursor = view.scan(view.families().index);
        let mut last = Vec::new();
        while let Some(index_key) = cursor.key() {
            let (escaped_key, _) = split_version_key(index_key)?;
            if last != escaped_key {
                filter.add(&unescape(escaped_key));
                last.clear();
                last.extend_from_slice(escaped_key);
            }
            cursor.next();
        }

        view.check_status(&cursor)?;
        Ok(filter)
    }

    /// Adds a key.
    pub(super) fn add(&mut self, key: &[u8]) {
        for (word, bit) in self.bit_positions(key) {
            self.bits[word] |= bit;
        }
    }

    /// Returns `false` only if the key was never added.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.bit_positions(key).all(|(word, bit)| self.bits[word] & bit != 0)
    }

    fn bit_positions(&self, key: &[u8]) -> impl Iterator<Item = (usize, u64)> + use<> {
        let hash = self.hasher.hash_one(key);
        // Double hashing (Kirsch and Mitzenmacher).
        let (first, step) = (hash >> 32, (hash & u64::from(u32::MAX)) | 1);
        (0..BITS_PER_KEY).map(move |number| {
            let position = first.wrapping_add(number.wrapping_mul(step)) % BITS;
            ((position / 64) as usize, 1 << (position % 64))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let mut filter = BloomFilter { bits: vec![0; (BITS / 64) as usize], hasher: RandomState::new() };
        let key = |number: u32| format!("/registry/pods/default/web-{number}").into_bytes();
        (0..100_000).for_each(|number| filter.add(&key(number)));
        assert!((0..100_000).all(|number| filter.may_contain(&key(number))));
        let false_positives = (100_000..200_000).filter(|number| filter.may_contain(&key(*number))).count();
        assert!(false_positives < 1000, "{false_positives}");
    }
}
