//! The disk budget: the free space that each kind of writer must leave on a filesystem.
//!
//! ```text
//!   more free space
//!     │  images and the registry are rejected
//!     │  Pods' data and snapshots are rejected
//!     │  the eviction threshold: the kubelet stops Pods whose writes do not pass through Coracle
//!     │  logs are dropped
//!     ▼  the store spends the rest, and then its ballast
//! ```
//!
//! The filesystem's free space is the only shared state, so the server, the agent, the runtime and the shims apply one
//! budget without communicating.

use std::{
    fs::File,
    io::{self, Write},
};

use serde::{Deserialize, Serialize};

use crate::filesystem::Space;

/// 100 %, in thousandths of a percent.
pub const HUNDRED_PERCENT: u64 = 100_000;
/// The store's reserve is the filesystem's size divided by this, up to [`MAX_STORE_RESERVE_BYTES`].
const STORE_RESERVE_DIVISOR: u64 = 20;
const MAX_STORE_RESERVE_BYTES: u64 = 1 << 30;
/// The distance between two reserves is the filesystem's size divided by this, up to [`MAX_STEP_BYTES`].
const STEP_DIVISOR: u64 = 50;
const MAX_STEP_BYTES: u64 = 256 << 20;

/// A kind of writer. Later variants are rejected first as a disk fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writer {
    /// Container logs.
    Log,
    /// Files that the runtime writes for a guest: `/tmp`, volumes, blobstore and SQLite.
    PodData,
    /// Snapshots of the cluster.
    Snapshot,
    /// Pulled, imported, unpacked and compiled images, and blobs of the cluster registry.
    Image,
}

/// The ordered reserves of a host. The default has no eviction threshold, as on a server that is not a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskBudget {
    /// The kubelet's eviction threshold, if it is a quantity.
    pub eviction_bytes: u64,
    /// The kubelet's eviction threshold in thousandths of a percent, if it is a percentage.
    pub eviction_millipercent: u64,
}

/// A write that would use space which is reserved for more important writers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OverBudget {
    /// Too few bytes are free.
    #[error("no space left on device: {} MiB are free, and {} MiB are reserved", available >> 20, reserve >> 20)]
    Bytes {
        /// The free bytes.
        available: u64,
        /// The bytes that this writer must leave free.
        reserve: u64,
    },
    /// Too few inodes are free.
    #[error("no space left on device: {available} inodes are free, and {reserve} are reserved")]
    Inodes {
        /// The free inodes.
        available: u64,
        /// The inodes that this writer must leave free.
        reserve: u64,
    },
}

impl From<OverBudget> for io::Error {
    fn from(error: OverBudget) -> Self {
        Self::new(io::ErrorKind::StorageFull, error)
    }
}

impl DiskBudget {
    /// Returns the bytes that `writer` must leave free.
    pub fn reserve(self, writer: Writer, space: Space) -> u64 {
        let store = (space.usable / STORE_RESERVE_DIVISOR).min(MAX_STORE_RESERVE_BYTES);
        if writer == Writer::Log {
            return store;
        }

        let percentage =
            u128::from(space.usable) * u128::from(self.eviction_millipercent) / u128::from(HUNDRED_PERCENT);
        let eviction = self.eviction_bytes.max(u64::try_from(percentage).unwrap_or(u64::MAX));
        // No writer can keep the disk above a threshold that exceeds its size.
        let eviction = if eviction < space.usable { eviction } else { 0 };
        let step = (space.usable / STEP_DIVISOR).min(MAX_STEP_BYTES);
        store.max(eviction).saturating_add(writer.steps() * step)
    }

    /// Returns the bytes that `writer` may still write.
    pub fn spare(self, writer: Writer, space: Space) -> u64 {
        // Some FUSE and network filesystems report no size. Their own errors are the only limit.
        if space.capacity == 0 {
            return u64::MAX;
        }
        space.available.saturating_sub(self.reserve(writer, space))
    }

    /// Checks that `writer` may write `bytes` more.
    ///
    /// # Errors
    /// Fails if that would use reserved space. The error converts to [`io::ErrorKind::StorageFull`].
    pub fn check(self, writer: Writer, space: Space, bytes: u64) -> Result<(), OverBudget> {
        if bytes > self.spare(writer, space) {
            return Err(OverBudget::Bytes { available: space.available, reserve: self.reserve(writer, space) });
        }
        Ok(())
    }

    /// Checks that `writer` may create a file, which needs an inode as well as a directory entry.
    ///
    /// # Errors
    /// Fails if that would use reserved space or inodes.
    pub fn check_create(self, writer: Writer, space: Space) -> Result<(), OverBudget> {
        let reserve = space.inodes / STORE_RESERVE_DIVISOR + writer.steps() * (space.inodes / STEP_DIVISOR);
        if space.inodes > 0 && space.free_inodes <= reserve {
            return Err(OverBudget::Inodes { available: space.free_inodes, reserve });
        }
        self.check(writer, space, 1)
    }
}

/// A file that rejects writes beyond the budget. Each write costs an `fstatvfs`, so write in large chunks.
#[derive(Debug)]
pub struct BudgetedFile {
    /// The file. Writing to it directly bypasses the budget.
    pub file: File,
    budget: DiskBudget,
    writer: Writer,
}

impl BudgetedFile {
    /// Limits the writes to `file` to the share of `writer`.
    pub fn new(file: File, budget: DiskBudget, writer: Writer) -> Self {
        Self { file, budget, writer }
    }
}

impl Write for BudgetedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Only the hosts of a cluster have a budget.
        #[cfg(target_os = "linux")]
        self.budget.check(self.writer, Space::of_file(&self.file)?, bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Writer {
    /// Returns how far this writer's reserve is above the eviction threshold.
    fn steps(self) -> u64 {
        match self {
            Self::Log => 0,
            Self::PodData | Self::Snapshot => 1,
            Self::Image => 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;
    const FIVE_PERCENT: DiskBudget = DiskBudget { eviction_bytes: 0, eviction_millipercent: 5_000 };

    fn disk(size: u64, available: u64) -> Space {
        Space { capacity: size, usable: size, available, inodes: 1_000, free_inodes: 1_000 }
    }

    #[test]
    fn push_that_would_cross_the_eviction_threshold_is_rejected() {
        let space = disk(64 * GIB, 64 * GIB / 20 + (20 << 20));
        assert!(FIVE_PERCENT.check(Writer::Image, space, 40 << 20).is_err());
        assert_eq!(FIVE_PERCENT.check(Writer::Log, space, 40 << 20), Ok(()));
        assert_eq!(DiskBudget::default().check(Writer::Image, space, 40 << 20), Ok(()), "a server without a node");
    }

    #[test]
    fn last_inodes_are_reserved() {
        let space = Space { free_inodes: 60, ..disk(GIB, GIB) };
        let error = FIVE_PERCENT.check_create(Writer::PodData, space).unwrap_err();
        assert_eq!(error, OverBudget::Inodes { available: 60, reserve: 70 });
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::StorageFull);
        assert_eq!(FIVE_PERCENT.check_create(Writer::Log, space), Ok(()));
    }

    #[test]
    fn filesystem_without_a_size_has_no_reserve() {
        let space = Space { inodes: 0, free_inodes: 0, ..disk(0, 0) };
        assert_eq!(FIVE_PERCENT.check_create(Writer::Image, space), Ok(()));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn reserves_are_ordered_and_above_the_threshold(size in 1u64 << 20..1 << 50, percent in 0u64..100) {
            let budget = DiskBudget { eviction_bytes: 0, eviction_millipercent: percent * 1_000 };
            let writers = [Writer::Log, Writer::PodData, Writer::Snapshot, Writer::Image];
            let reserves = writers.map(|writer| budget.reserve(writer, disk(size, size)));

            prop_assert!(reserves[0] > 0 && reserves.is_sorted(), "{reserves:?}");
            prop_assert!(reserves[1] > size * percent / 100, "{reserves:?}");
        }
    }
}
