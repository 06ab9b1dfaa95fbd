//! Host-wide slots, from which concurrent test processes derive ports and CIDRs that do not collide.

use std::{env, fs::File, thread, time::Duration};

/// The delay between attempts while every slot is taken. No system call waits for any one of several locks.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An exclusive slot, held through a file lock until dropped.
pub struct Slot {
    /// Index of the slot, below [`Slot::COUNT`].
    pub number: u8,
    _lock: File,
}

impl Slot {
    /// The number of slots of each kind.
    pub const COUNT: u8 = 16;

    /// Claims a slot of the given kind, waiting until one is free.
    pub fn claim(kind: &str) -> Self {
        loop {
            if let Some(slot) = (0..Self::COUNT).find_map(|number| Self::try_claim(kind, number)) {
                return slot;
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn try_claim(kind: &str, number: u8) -> Option<Self> {
        let path = env::temp_dir().join(format!("coracle-test-{kind}-{number}"));
        // Try read-only first: that is enough to lock the file, which may belong to another user.
        let lock = File::open(&path).or_else(|_| File::create(&path)).expect("open lock file");
        lock.try_lock().ok()?;
        Some(Self { number, _lock: lock })
    }
}
