//! Memory accounting for a collection whose size is not known in advance.

use crate::{Host, OutOfMemory, Reservation};

/// The granularity of reservations.
const STEP_BYTES: usize = 4096;

/// A growing charge against the container's memory limit, released on drop.
#[derive(Default)]
pub(crate) struct Charge {
    reservations: Vec<Reservation>,
    /// Bytes that are reserved but not yet used.
    spare: usize,
}

impl Charge {
    pub(crate) fn add(&mut self, host: &dyn Host, bytes: usize) -> Result<(), OutOfMemory> {
        if bytes > self.spare {
            let step = bytes.max(STEP_BYTES);
            self.reservations.push(host.reserve(step)?);
            self.spare += step;
        }
        self.spare -= bytes;
        Ok(())
    }

    /// Charges a string that is an element of a collection.
    pub(crate) fn add_string(&mut self, host: &dyn Host, string: &str) -> Result<(), OutOfMemory> {
        self.add(host, size_of::<String>() + string.len())
    }
}
