//! Divides the runtime's `RLIMIT_NOFILE` among Pods.
//!
//! Listeners, logs and database connections hold no permit, and the limit can change. The pool is therefore resized to the
//! descriptors that are actually free.

use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{io::Errno, process};

use super::{Demand, FairPool, Parked, Permit, PodAccount, Resource};

/// An acquisition repeats a measurement that is older than this.
const MEASUREMENT_TTL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
#[error("the Pod has used up its share of the runtime's open files; raise LimitNOFILE (ulimit -Hn)")]
pub(crate) struct OutOfDescriptors;

impl From<OutOfDescriptors> for io::Error {
    fn from(_: OutOfDescriptors) -> Self {
        Errno::MFILE.into()
    }
}

/// The descriptors that all guests share.
pub(crate) struct DescriptorPool {
    permits: Arc<FairPool>,
    /// `None` if the capacity is fixed.
    measured_at: Option<Mutex<Instant>>,
}

impl DescriptorPool {
    pub fn new() -> Arc<Self> {
        let permits = FairPool::new(Resource::Descriptors, capacity(0));
        Arc::new(Self { permits, measured_at: Some(Mutex::new(Instant::now())) })
    }

    pub fn is_mostly_free(&self) -> bool {
        self.permits.is_mostly_free()
    }

    fn refresh(&self) {
        if let Some(mut measured_at) = self.measured_at.as_ref().and_then(|time| time.try_lock())
            && measured_at.elapsed() >= MEASUREMENT_TTL
        {
            *measured_at = Instant::now();
            self.permits.resize(capacity(self.permits.used()));
        }
    }
}

/// One Pod's access to the [`DescriptorPool`].
#[derive(Clone)]
pub(crate) struct PodDescriptors {
    pool: Arc<DescriptorPool>,
    pod: Arc<PodAccount>,
}

impl PodDescriptors {
    pub fn new(pool: Arc<DescriptorPool>, pod: Arc<PodAccount>) -> Self {
        Self { pool, pod }
    }

    /// Creates a private pool that is independent of the process's limit.
    #[cfg(test)]
    pub fn with_capacity(capacity: u32) -> Self {
        let permits = FairPool::new(Resource::Descriptors, capacity);
        Self::new(Arc::new(DescriptorPool { permits, measured_at: None }), Arc::default())
    }

    pub fn acquire(&self, demand: Demand, count: u32) -> Result<Permit, OutOfDescriptors> {
        self.pool.refresh();
        self.pool.permits.try_acquire(&self.pod, demand, count).ok_or(OutOfDescriptors)
    }

    /// See [`FairPool::try_park`].
    pub fn try_park(&self, count: u32) -> Option<Parked> {
        self.pool.permits.try_park(&self.pod, count)
    }
}

/// Returns how many descriptors guests may hold, including the `held` ones.
fn capacity(held: u32) -> u32 {
    let limit = process::getrlimit(process::Resource::Nofile).current.unwrap_or(u64::MAX);
    // Smaller than the headroom of Pod admission, so that the Pods of a full node still serve.
    let runtime_reserve = (limit / 10).clamp(16, 4096);
    let without_permit = open_descriptors().unwrap_or(limit).saturating_sub(held.into());
    u32::try_from(limit.saturating_sub(without_permit).saturating_sub(runtime_reserve)).unwrap_or(u32::MAX)
}

/// Since Linux 6.2, the count is the size of `/proc/self/fd`. Before that, the lowest free descriptor is a lower bound.
fn open_descriptors() -> io::Result<u64> {
    match fs::metadata("/proc/self/fd").map(|metadata| metadata.len()) {
        Ok(count @ 1..) => Ok(count),
        _ => File::open("/dev/null").map(|file| file.as_raw_fd().unsigned_abs().into()),
    }
}
