//! An injectable source of randomness.

use std::{fmt::Debug, sync::Arc};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};

/// The alphabet of Kubernetes' generated name suffixes. It omits vowels, to avoid forming words, and the easily misread
/// digits 0, 1 and 3.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// A source of random bytes.
pub trait Entropy: Debug + Send + Sync + 'static {
    /// Fills `buffer` with random bytes.
    fn fill(&self, buffer: &mut [u8]);

    /// Generates a random (version 4) UUID in hyphenated form.
    fn uuid(&self) -> String {
        let mut bytes = [0; 16];
        self.fill(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
    }

    /// Generates a `generateName` suffix of `length` characters.
    fn suffix(&self, length: usize) -> String {
        let mut bytes = vec![0; length];
        self.fill(&mut bytes);
        safe_encode(&bytes)
    }
}

/// Maps each byte to a character of the name-suffix alphabet, like Kubernetes' `SafeEncodeString`.
pub fn safe_encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(SUFFIX_ALPHABET[usize::from(*byte) % SUFFIX_ALPHABET.len()])).collect()
}

/// An [`Entropy`] source shared between components.
pub type SharedEntropy = Arc<dyn Entropy>;

/// A CSPRNG seeded by the operating system. Only the roles (server, agent, runtime) and backoff jitter use it directly.
#[derive(Debug, Default, Clone, Copy)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    #[expect(clippy::disallowed_methods, reason = "this is the real entropy source")]
    fn fill(&self, buffer: &mut [u8]) {
        rand::rng().fill_bytes(buffer);
    }
}

/// Reproducible randomness for tests and simulation. Never use it for keys.
#[derive(Debug)]
pub struct SeededEntropy(Mutex<StdRng>);

impl SeededEntropy {
    /// Creates a source whose output depends only on `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Entropy for SeededEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        self.0.lock().fill_bytes(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_generates_same_names() {
        let draw = || {
            let entropy = SeededEntropy::new(7);
            (entropy.uuid(), entropy.suffix(5))
        };
        assert_eq!(draw(), draw());
        assert!(draw().1.bytes().all(|byte| SUFFIX_ALPHABET.contains(&byte)));
    }
}
