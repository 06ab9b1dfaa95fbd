//! Accounting for host buffers whose size a guest controls.

use std::sync::Arc;

use crate::{Host, OutOfMemory, Reservation};

/// The largest buffer, also in a container without a memory limit. Spin has the same limit for query results.
const MAX_BYTES: usize = 128 << 20;

/// Bounds the bytes that are reserved ahead of their use, so that a large charge can come close to the limit.
const MAX_STEP_BYTES: usize = 16 << 20;

/// A growing buffer's share of the container's memory limit, released on drop.
pub(crate) struct Charge {
    host: Arc<dyn Host>,
    max_bytes: usize,
    used: usize,
    reserved: usize,
    reservations: Vec<(usize, Reservation)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChargeError {
    #[error("the operation needs more than {} MiB of memory", MAX_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    OutOfMemory(#[from] OutOfMemory),
}

impl Charge {
    pub(crate) fn new(host: &Arc<dyn Host>) -> Self {
        Self { host: host.clone(), max_bytes: MAX_BYTES, used: 0, reserved: 0, reservations: Vec::new() }
    }

    /// Like [`Self::new`], but the container's memory limit replaces [`MAX_BYTES`] if it has one.
    pub(crate) fn up_to_limit(host: &Arc<dyn Host>) -> Self {
        let max_bytes = if host.has_memory_limit() { usize::MAX } else { MAX_BYTES };
        Self { max_bytes, ..Self::new(host) }
    }

    /// Charges a buffer of a known size.
    pub(crate) fn of(host: &Arc<dyn Host>, bytes: usize) -> Result<Self, ChargeError> {
        let mut charge = Self::new(host);
        charge.grow(bytes)?;
        Ok(charge)
    }

    pub(crate) fn used(&self) -> usize {
        self.used
    }

    /// Returns the bytes taken from the container's limit. Only [`Self::trim`] lowers this.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved
    }

    /// Adds `bytes`. Reservations grow geometrically, so a large result takes few calls to the host.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), ChargeError> {
        let used = self.used.checked_add(bytes).filter(|&used| used <= self.max_bytes).ok_or(ChargeError::TooLarge)?;
        if used > self.reserved {
            let step = (used - self.reserved).max(MAX_STEP_BYTES.min(self.reserved / 8));
            self.reservations.push((step, self.host.reserve(step)?));
            self.reserved += step;
        }
        self.used = used;
        Ok(())
    }

    /// Adds a string that is an element of a collection.
    pub(crate) fn add_string(&mut self, string: &str) -> Result<(), ChargeError> {
        self.grow(size_of::<String>() + string.len())
    }

    /// Subtracts `bytes`, and keeps them reserved for later growth.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.used = self.used.saturating_sub(bytes);
    }

    /// Releases the reservations that are not in use.
    pub(crate) fn trim(&mut self) {
        while let Some((step, _)) = self.reservations.pop_if(|(step, _)| self.reserved - *step >= self.used) {
            self.reserved -= step;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::testing::TestContainer;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn reservations_cover_the_used_bytes(steps in vec((0..3, 0..1usize << 20), 0..50)) {
            let container = TestContainer::new();
            container.host.set_memory_limit(8 << 20);
            let mut charge = Charge::new(&container.dyn_host());

            for (step, bytes) in steps {
                let before = charge.used();
                match step {
                    0 => {
                        let added = charge.grow(bytes).map_or(0, |()| bytes);
                        prop_assert_eq!(charge.used(), before + added);
                    }
                    1 => charge.shrink(bytes),
                    _ => charge.trim(),
                }
                prop_assert!(charge.used() <= charge.reserved());
                prop_assert_eq!(charge.reserved(), container.host.reserved());
            }

            charge.shrink(usize::MAX);
            charge.trim();
            prop_assert_eq!(container.host.reserved(), 0);
        }
    }

    #[test]
    fn size_is_bounded_without_a_memory_limit() {
        let host = TestContainer::new().dyn_host();
        assert!(Charge::of(&host, MAX_BYTES).is_ok());
        assert_eq!(Charge::of(&host, MAX_BYTES + 1).err(), Some(ChargeError::TooLarge));
    }
}
