//! Applies the disk budget to a filesystem that holds the node's data.

use std::{
    fs, io,
    os::{fd::BorrowedFd, unix::fs::MetadataExt},
    path::Path,
};

use fs_utils::{
    disk_budget::{DiskBudget, OverBudget, Writer},
    filesystem::Space,
};
use parking_lot::Mutex;

use crate::{
    Error, Purpose, Request,
    reservation::{InFlight, Reservation},
    share::Share,
};

/// A measurement is used for reservations of up to the filesystem's size divided by this, and up to [`MAX_UNMEASURED_BYTES`].
/// That bounds the overshoot when other processes fill the disk.
const UNMEASURED_DIVISOR: u64 = 256;
const MAX_UNMEASURED_BYTES: u64 = 1 << 20;
/// An endless writer leaves the number of inodes divided by this to its neighbours.
const INODE_MARGIN_DIVISOR: u64 = 50;

/// A container's use of one filesystem.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shares {
    bytes: Share,
    inodes: Share,
}

#[derive(Debug)]
pub(crate) struct Filesystem {
    budget: DiskBudget,
    device: u64,
    capacity: u64,
    estimate: Mutex<Option<Estimate>>,
    in_flight: InFlight,
}

#[derive(Debug, Clone, Copy)]
struct Estimate {
    /// The last measurement, less the reservations since.
    space: Space,
    /// The bytes that may be reserved before the next measurement.
    valid_for: u64,
}

impl Filesystem {
    /// Describes the filesystem of `dir`.
    pub fn of(budget: DiskBudget, dir: &Path) -> io::Result<Self> {
        let device = fs::metadata(dir)?.dev();
        let capacity = Space::of(dir)?.capacity;
        Ok(Self { budget, device, capacity, estimate: Mutex::default(), in_flight: InFlight::default() })
    }

    /// Returns whether `file`, which is on `device`, uses this filesystem's space. Btrfs subvolumes and overlays have device
    /// numbers of their own, so an identical size counts too.
    pub fn holds(&self, file: BorrowedFd<'_>, device: u64) -> io::Result<bool> {
        Ok(self.device == device || self.capacity == Space::of_file(file)?.capacity)
    }

    pub fn reserve(
        &self,
        request: Request<'_>,
        shares: &mut Shares,
        reservation: &mut Reservation,
    ) -> Result<(), Error> {
        let mut estimate = self.estimate.lock();
        let is_enough = |estimate: &Estimate| {
            // Inodes are not estimated, since creating a file costs more than `statvfs`.
            !request.needs_inode
                && request.bytes <= estimate.valid_for
                && self.check(request, estimate.space, *shares).is_ok()
        };
        let current = match estimate.filter(is_enough) {
            Some(current) => current,
            None => self.measure(request.file)?,
        };
        let current = estimate.insert(current);

        *shares = self.check(request, current.space, *shares)?;
        current.space.available = current.space.available.saturating_sub(request.bytes);
        current.valid_for = current.valid_for.saturating_sub(request.bytes);
        reservation.add(&self.in_flight, request.bytes);
        Ok(())
    }

    fn measure(&self, file: BorrowedFd<'_>) -> io::Result<Estimate> {
        let in_flight = self.in_flight.bytes();
        let mut space = Space::of_file(file)?;
        space.available = space.available.saturating_sub(in_flight);
        Ok(Estimate { space, valid_for: (space.usable / UNMEASURED_DIVISOR).min(MAX_UNMEASURED_BYTES) })
    }

    /// Returns the container's shares after the allocation.
    fn check(&self, request: Request<'_>, mut space: Space, mut shares: Shares) -> Result<Shares, OverBudget> {
        // An endless writer stops at the next higher reserve. A journal counts too, because its deletion is credited.
        let step = self.budget.reserve(Writer::Image, space) - self.budget.reserve(Writer::PodData, space);
        shares.bytes = shares.bytes.after(request.bytes, space.available, step);

        if matches!(request.purpose, Purpose::Data | Purpose::Database) {
            space.available = space.available.saturating_sub(shares.bytes.margin);

            if request.needs_inode {
                shares.inodes = shares.inodes.after(1, space.free_inodes, space.inodes / INODE_MARGIN_DIVISOR);
                space.free_inodes = space.free_inodes.saturating_sub(shares.inodes.margin);
            }
        }

        let writer = if request.purpose == Purpose::Essential { Writer::Log } else { Writer::PodData };
        if request.needs_inode {
            self.budget.check_create(writer, space)?;
        }
        self.budget.check(writer, space, request.bytes)?;
        Ok(shares)
    }
}
