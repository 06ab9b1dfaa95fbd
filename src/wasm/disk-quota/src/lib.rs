//! Limits the disk space that the runtime allocates for Wasm guests.
//!
//! Every operation that can grow a container's files first takes a [`Reservation`] from its [`DiskQuota`], and fails with
//! `ENOSPC` unless both of these allow it:
//!
//! - The [disk budget](fs_utils::disk_budget), if the file is on a filesystem that holds the node's data (`filesystem`). A
//!   container that has used up space on a nearly full disk stops earlier than its neighbours (`share`).
//! - Each [`SizeLimit`] that covers the file (`size_limit`).
//!
//! Both subtract reservations from their last measurement, and measure again before they reject one. Deletions therefore need no
//! accounting, whoever makes them, and there is no state to recover after a restart.

#![forbid(unsafe_code)]

mod allocation;
mod filesystem;
mod reservation;
mod share;
mod size_limit;
#[cfg(test)]
mod tests;

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    path::PathBuf,
    sync::{Arc, Once, Weak},
};

use fs_utils::disk_budget::{DiskBudget, OverBudget};
use parking_lot::Mutex;
use rustix::io::Errno;

pub use self::{
    allocation::Position,
    reservation::Reservation,
    size_limit::{Inspector, LocalInspector, SizeLimit},
};
use self::{
    allocation::{BLOCK_BYTES, FileInfo},
    filesystem::{Filesystem, Shares},
    size_limit::LimitTracker,
};

/// A journal is [`Purpose::Essential`] up to this size, which is enough to delete rows from about 60 pages.
pub const ESSENTIAL_JOURNAL_BYTES: u64 = 256 << 10;

/// The purpose of an allocation, which decides how early it is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A guest's ordinary files.
    Data,
    /// A database. It leaves a part of each size limit to its journal.
    Database,
    /// A database's rollback journal, which must grow before rows can be deleted. It may use the space that the others leave.
    Journal,
    /// Needed to start a container or to free space. Only the store's reserve applies.
    Essential,
}

/// The state that all containers of a node share.
#[derive(Debug)]
pub struct NodeDisks {
    filesystems: Vec<Arc<Filesystem>>,
    limits: Mutex<Vec<Weak<LimitTracker>>>,
}

impl NodeDisks {
    /// Applies `budget` to the filesystems of `data_dirs`. Guests may fill any other filesystem. The directories are not accessed
    /// after this call, and missing ones are skipped.
    pub fn new(budget: DiskBudget, data_dirs: Vec<PathBuf>) -> Arc<Self> {
        let filesystems = data_dirs.into_iter().filter_map(|dir| Filesystem::of(budget, &dir).ok()).map(Arc::new);
        Arc::new(Self { filesystems: filesystems.collect(), limits: Mutex::default() })
    }

    /// Creates the quota of a container. Containers with an equal limit, such as that of a common volume, share it.
    pub fn quota(self: &Arc<Self>, limits: Vec<SizeLimit>) -> Arc<DiskQuota> {
        self.quota_with(limits, Arc::new(LocalInspector))
    }

    /// Like [`Self::quota`], for a process that sees only a part of the limits' directories.
    pub fn quota_with(self: &Arc<Self>, limits: Vec<SizeLimit>, inspector: Arc<dyn Inspector>) -> Arc<DiskQuota> {
        Arc::new(DiskQuota {
            node: self.clone(),
            inspector,
            limits: limits.into_iter().map(|limit| self.tracker(limit)).collect(),
            devices: Mutex::default(),
            first_rejection: Once::new(),
        })
    }

    fn tracker(&self, limit: SizeLimit) -> Arc<LimitTracker> {
        let mut trackers = self.limits.lock();
        if let Some(tracker) = trackers.iter().filter_map(Weak::upgrade).find(|tracker| tracker.limit == limit) {
            return tracker;
        }

        trackers.retain(|tracker| tracker.strong_count() > 0);
        let tracker = Arc::new(LimitTracker::new(limit));
        trackers.push(Arc::downgrade(&tracker));
        tracker
    }

    /// Returns the node's filesystem that holds `file`, if there is one.
    fn filesystem_of(&self, file: BorrowedFd<'_>, device: u64) -> io::Result<Option<Arc<Filesystem>>> {
        for filesystem in &self.filesystems {
            if filesystem.holds(file, device)? {
                return Ok(Some(filesystem.clone()));
            }
        }
        Ok(None)
    }
}

/// The disk quota of one container.
#[derive(Debug)]
pub struct DiskQuota {
    node: Arc<NodeDisks>,
    inspector: Arc<dyn Inspector>,
    limits: Box<[Arc<LimitTracker>]>,
    /// The devices that the container has written to.
    devices: Mutex<Vec<Device>>,
    first_rejection: Once,
}

#[derive(Debug)]
struct Device {
    number: u64,
    /// `None` if the disk budget does not apply.
    filesystem: Option<Arc<Filesystem>>,
    shares: Shares,
}

/// An allocation in or for `file`.
#[derive(Debug, Clone, Copy)]
struct Request<'a> {
    file: BorrowedFd<'a>,
    info: FileInfo,
    bytes: u64,
    needs_inode: bool,
    purpose: Purpose,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Budget(#[from] OverBudget),
    #[error("the storage limit of {0} bytes is reached")]
    SizeLimit(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl DiskQuota {
    /// Returns whether a reservation may walk a directory tree. Otherwise it makes only a few `stat` calls.
    pub fn may_block(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Reserves the blocks that a write of `length` bytes allocates. Overwriting allocates none, so it is never rejected.
    ///
    /// A write at an offset may move the file's cursor.
    ///
    /// # Errors
    /// Fails with `ENOSPC` if the write is rejected, and otherwise if the file cannot be inspected.
    pub fn reserve_write(
        &self,
        file: impl AsFd,
        position: Position,
        length: usize,
        purpose: Purpose,
    ) -> io::Result<Reservation> {
        let file = file.as_fd();
        let info = FileInfo::of(file)?;
        let bytes = info.growth(file, position, length as u64);
        let is_small = info.allocated.saturating_add(bytes) <= ESSENTIAL_JOURNAL_BYTES;
        let purpose = if purpose == Purpose::Journal && is_small { Purpose::Essential } else { purpose };
        self.reserve(Request { file, info, bytes, needs_inode: false, purpose })
    }

    /// Reserves the blocks by which a new size extends a file. Guests set the size to preallocate, and not every filesystem has
    /// sparse files.
    ///
    /// # Errors
    /// As for [`Self::reserve_write`].
    pub fn reserve_size(&self, file: impl AsFd, size: u64) -> io::Result<Reservation> {
        let file = file.as_fd();
        let info = FileInfo::of(file)?;
        let bytes = info.growth(file, Position::End, size.saturating_sub(info.size));
        self.reserve(Request { file, info, bytes, needs_inode: false, purpose: Purpose::Data })
    }

    /// Reserves an inode and a block for a new file, directory or link below `dir`.
    ///
    /// # Errors
    /// As for [`Self::reserve_write`].
    pub fn reserve_entry(&self, dir: impl AsFd, purpose: Purpose) -> io::Result<Reservation> {
        let file = dir.as_fd();
        self.reserve(Request { file, info: FileInfo::of(file)?, bytes: BLOCK_BYTES, needs_inode: true, purpose })
    }

    fn reserve(&self, request: Request<'_>) -> io::Result<Reservation> {
        let mut reservation = Reservation::default();
        if request.bytes == 0 {
            return Ok(reservation);
        }

        let result = self.apply_limits(request, &mut reservation);
        match result.and_then(|()| self.apply_budget(request, &mut reservation)) {
            Ok(()) => Ok(reservation),
            Err(Error::Io(error)) => Err(error),
            Err(error) => {
                self.first_rejection.call_once(|| {
                    let path = path_of(request.file).unwrap_or_default();
                    tracing::warn!(%error, ?path, "rejecting a Wasm container's writes");
                });
                // WASI's error codes are derived from the errno.
                Err(Errno::NOSPC.into())
            }
        }
    }

    fn apply_limits(&self, request: Request<'_>, reservation: &mut Reservation) -> Result<(), Error> {
        if self.limits.is_empty() || request.purpose == Purpose::Essential {
            return Ok(());
        }

        let path = path_of(request.file)?;
        for limit in &self.limits {
            if limit.covers(&path, request.info.device, &*self.inspector)? {
                limit.reserve(request, reservation, &*self.inspector)?;
            }
        }
        Ok(())
    }

    fn apply_budget(&self, request: Request<'_>, reservation: &mut Reservation) -> Result<(), Error> {
        let number = request.info.device;
        let mut devices = self.devices.lock();
        let index = match devices.iter().position(|device| device.number == number) {
            Some(index) => index,
            None => {
                let filesystem = self.node.filesystem_of(request.file, number)?;
                devices.push(Device { number, filesystem, shares: Shares::default() });
                devices.len() - 1
            }
        };

        let Device { filesystem: Some(filesystem), shares, .. } = &mut devices[index] else { return Ok(()) };
        filesystem.reserve(request, shares, reservation)
    }
}

/// Returns the current path of an open file. That of a deleted file ends with ` (deleted)`.
fn path_of(file: BorrowedFd<'_>) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}
