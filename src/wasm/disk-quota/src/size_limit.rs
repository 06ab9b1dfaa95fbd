//! Applies an emptyDir's `sizeLimit` or an `ephemeral-storage` limit.
//!
//! Usage is measured as the kubelet measures it. The kubelet evicts a Pod that exceeds a limit, so writes stop a little below.

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use fs_utils::DiskUsage;
use parking_lot::Mutex;

use crate::{
    Error, Purpose, Request,
    reservation::{InFlight, Reservation},
};

/// The limit divided by this, up to [`MAX_SLACK_BYTES`], is left for the log and for the filesystem's metadata.
const SLACK_DIVISOR: u64 = 32;
const MAX_SLACK_BYTES: u64 = 16 << 20;
/// A measurement is used for reservations of up to the limit divided by this, since logs and Linux containers use space too.
const UNMEASURED_DIVISOR: u64 = 32;
/// A database leaves this many times the slack, so that its journal can grow.
const DATABASE_SLACK_FACTOR: u64 = 4;

/// A limit on the total disk usage of some directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SizeLimit {
    /// The limit.
    pub bytes: u64,
    /// The directories on the host. They need not exist yet. Filesystems that are mounted below them do not count.
    pub dirs: Vec<PathBuf>,
}

/// Inspects the directories of a container's [`SizeLimit`]s as the host sees them.
pub trait Inspector: fmt::Debug + Send + Sync {
    /// Returns the device number of `dir`.
    ///
    /// # Errors
    /// Fails if the directory is inaccessible.
    fn device(&self, dir: &Path) -> io::Result<u64>;

    /// Returns the bytes in use below `dir`, which need not exist.
    ///
    /// # Errors
    /// Fails if the host is unreachable.
    fn usage(&self, dir: &Path) -> io::Result<u64>;
}

/// The [`Inspector`] of a process that sees the host's directories.
#[derive(Debug)]
pub struct LocalInspector;

impl Inspector for LocalInspector {
    fn device(&self, dir: &Path) -> io::Result<u64> {
        Ok(fs::metadata(dir)?.dev())
    }

    fn usage(&self, dir: &Path) -> io::Result<u64> {
        Ok(DiskUsage::measure(dir).bytes)
    }
}

/// The usage under one [`SizeLimit`].
#[derive(Debug)]
pub(crate) struct LimitTracker {
    pub limit: SizeLimit,
    /// The canonical path and the device of each directory, once it exists.
    resolved: Vec<OnceLock<(PathBuf, u64)>>,
    /// Locked during a measurement.
    estimate: Mutex<Option<Estimate>>,
    measurements_started: AtomicU64,
    in_flight: InFlight,
}

#[derive(Debug, Clone, Copy)]
struct Estimate {
    /// The last measurement plus the reservations since.
    used: u64,
    /// The bytes that may be reserved before the next measurement.
    valid_for: u64,
}

impl LimitTracker {
    pub fn new(limit: SizeLimit) -> Self {
        Self {
            resolved: vec![OnceLock::new(); limit.dirs.len()],
            limit,
            estimate: Mutex::default(),
            measurements_started: AtomicU64::new(0),
            in_flight: InFlight::default(),
        }
    }

    /// Returns whether the file at the canonical `path` counts against the limit.
    pub fn covers(&self, path: &Path, device: u64, inspector: &dyn Inspector) -> io::Result<bool> {
        for (dir, resolved) in self.limit.dirs.iter().zip(&self.resolved) {
            if resolved.get().is_none()
                && let Ok(canonical) = fs::canonicalize(dir)
            {
                let dir_device = inspector.device(dir)?;
                resolved.get_or_init(|| (canonical, dir_device));
            }
            if resolved.get().is_some_and(|(dir, dir_device)| *dir_device == device && path.starts_with(dir)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn reserve(
        &self,
        request: Request<'_>,
        reservation: &mut Reservation,
        inspector: &dyn Inspector,
    ) -> Result<(), Error> {
        // A measurement does not find a file that is open but deleted, as temporary files are.
        let hidden = if request.info.is_deleted { request.info.allocated } else { 0 };
        let fits = |used: u64| used.saturating_add(hidden).saturating_add(request.bytes) <= self.max(request.purpose);

        // Writers that queue here share one measurement, as long as it started after they arrived.
        let measurements = self.measurements_started.load(Ordering::Acquire);
        let mut estimate = self.estimate.lock();
        let is_fresh = self.measurements_started.load(Ordering::Acquire) > measurements;
        let is_enough = |estimate: &Estimate| is_fresh || (request.bytes <= estimate.valid_for && fits(estimate.used));
        let current = estimate.filter(is_enough).map_or_else(|| self.measure(inspector), Ok)?;
        let current = estimate.insert(current);
        if !fits(current.used) {
            return Err(Error::SizeLimit(self.limit.bytes));
        }

        current.used += request.bytes;
        current.valid_for = current.valid_for.saturating_sub(request.bytes);
        reservation.add(&self.in_flight, request.bytes);
        Ok(())
    }

    fn max(&self, purpose: Purpose) -> u64 {
        let slack = (self.limit.bytes / SLACK_DIVISOR).min(MAX_SLACK_BYTES);
        self.limit.bytes - if purpose == Purpose::Database { DATABASE_SLACK_FACTOR * slack } else { slack }
    }

    fn measure(&self, inspector: &dyn Inspector) -> io::Result<Estimate> {
        self.measurements_started.fetch_add(1, Ordering::AcqRel);
        let mut used = self.in_flight.bytes();
        for dir in &self.limit.dirs {
            used = used.saturating_add(inspector.usage(dir)?);
        }
        Ok(Estimate { used, valid_for: self.limit.bytes / UNMEASURED_DIVISOR })
    }
}
