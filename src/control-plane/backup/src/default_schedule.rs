//! The schedule of a server without `snapshot-interval`.
//!
//! The disk was not sized for these snapshots, so they differ from a configured schedule:
//!
//! - None is taken during start-up, or while nothing but heartbeats has changed.
//! - They have a share of the disk, and leave more free space than any other writer.
//! - All but the newest are deleted when other writers need that space. The newest stays, because a filling disk is a
//!   likely reason to need it.
//!
//! Their files have a prefix of their own, so these rules never delete a snapshot of a configured schedule.

use std::{
    convert::Infallible,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    sync::Arc,
    time::Duration,
};

use component_base::{Backoff, SharedClock, blocking};
use event_recorder::Recorder;
use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
    ignore_not_found,
};
use futures::{FutureExt, future::BoxFuture};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use storage::{KeyRange, RangeRequest};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    Schedule, SnapshotError, Source,
    schedule::{Files, catch_panic, warn},
};

/// The interval of the default schedule.
pub const DEFAULT_INTERVAL: Duration = Duration::from_hours(12);
/// Its creation time is the cluster's.
const NAMESPACE: &str = "kube-system";
const FILE_PREFIX: &str = "default-";

/// A snapshot that is due at start-up waits this long, so that Pods start first.
const START_DELAY: Duration = Duration::from_secs(30);
/// The age of the cluster at its first snapshot. An earlier one would have no apps.
const FIRST_DELAY: Duration = Duration::from_mins(30);
/// The delay after the first failure. It doubles up to the interval.
const RETRY_DELAY: Duration = Duration::from_mins(5);
const API_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The snapshots' share is the filesystem's size divided by this.
const SHARE_DIVISOR: u64 = 10;
/// The margin above the reserve of images is the filesystem's size divided by this, up to [`MARGIN_BYTES_MAX`].
const MARGIN_DIVISOR: u64 = 20;
const MARGIN_BYTES_MAX: u64 = 1 << 30;
/// The free space is sampled again before a writer at this rate can use up what is spare.
const FILL_BYTES_PER_SECOND: u64 = 50 << 20;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_mins(5);

/// The keys that change in an idle cluster.
const HEARTBEATS: [&str; 3] =
    ["/registry/coordination.k8s.io/leases/", "/registry/core/events/", "/registry/core/nodes/"];

impl Schedule {
    /// Like [`Self::run`], for the default schedule.
    pub fn run_by_default(
        self,
        source: Arc<Source>,
        server: String,
        disk_budget: DiskBudget,
        events: Recorder,
        stopping: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let files = Files { schedule: self, disk_budget, prefix: format!("{FILE_PREFIX}{server}-") };
        let started = source.clock.now();
        async move {
            if stopping.run_until_cancelled(wait_for_start(&source, started)).await.is_some() {
                files.run_by_default(&source, &events, &stopping).await;
            }
        }
        .boxed()
    }
}

/// Waits until the first snapshot may be taken.
async fn wait_for_start(source: &Source, started: Timestamp) {
    sleep_after(&source.clock, started, START_DELAY).await;

    let get = || async { Api::<Namespace>::all(source.client().map_err(drop)?).get(NAMESPACE).await.map_err(drop) };
    let namespace = API_BACKOFF.retry(get, drop).await;

    // This counts from the cluster's creation, so a host that is never on for so long also takes snapshots.
    let created = namespace.creation_timestamp().map_or(started, |time| time.0);
    sleep_after(&source.clock, created, FIRST_DELAY).await;
}

/// Waits until `delay` after `start` on the wall clock, but no longer than `delay` if the clock is behind `start`.
async fn sleep_after(clock: &SharedClock, start: Timestamp, delay: Duration) {
    loop {
        let jump = clock.jump();
        let elapsed = Duration::try_from(clock.now().duration_since(start)).unwrap_or_default();
        tokio::select! {
            () = sleep(delay.saturating_sub(elapsed)) => return,
            () = jump => {}
        }
    }
}

impl Files {
    async fn run_by_default(&self, source: &Source, events: &Recorder, stopping: &CancellationToken) {
        let interval = self.schedule.interval;
        let mut backoff = Backoff::new(RETRY_DELAY, interval);
        // The fingerprint of the newest snapshot, and the last time at which the cluster still had it.
        let mut saved = None;
        let mut unchanged_at = None;
        let mut retry_delay = Duration::ZERO;

        loop {
            let due = async {
                sleep(retry_delay).await;
                self.wait_until_due(source, unchanged_at).await;
            };
            tokio::select! {
                () = due => {}
                () = stopping.cancelled() => return,
                never = self.reclaim_continually() => match never {},
            }

            let now = source.clock.now();
            match catch_panic(self.save_if_changed(source, saved, stopping)).await {
                Ok(fingerprint) => {
                    saved = Some(fingerprint);
                    unchanged_at = Some(now);
                    retry_delay = Duration::ZERO;
                    backoff.reset();
                }
                Err(_) if stopping.is_cancelled() => return,
                Err(error) => {
                    // Each attempt may write as much as a snapshot, which wears flash.
                    let is_full =
                        matches!(&error, SnapshotError::Io(error) if error.kind() == io::ErrorKind::StorageFull);
                    retry_delay = if is_full { interval } else { backoff.next_delay() };
                    let message = format!("failed to save a snapshot in {}: {error}", self.schedule.dir.display());
                    warn(events, "SnapshotFailed", message);
                }
            }
        }
    }

    /// Returns the cluster's fingerprint. If that equals `saved`, the newest snapshot is up to date.
    async fn save_if_changed(
        &self,
        source: &Source,
        saved: Option<u64>,
        stopping: &CancellationToken,
    ) -> Result<u64, SnapshotError> {
        // Before the snapshot is pinned, so that it never covers a change that the snapshot lacks.
        let fingerprint = fingerprint(source).await?;
        let files = self.clone();
        let newest = blocking::run(move || files.list().unwrap_or_default().pop()).await;
        let is_restorable = newest.is_some_and(|(_, header)| {
            source.encryption.active_key().is_none_or(|key| key == header.key)
                && header.pki_version == source.pki.keyring().version()
        });
        if is_restorable && saved == Some(fingerprint) {
            return Ok(fingerprint);
        }

        let files = self.clone();
        let bytes_max = blocking::run(move || files.make_room()).await?;
        self.save(source, bytes_max, stopping).await?;
        Ok(fingerprint)
    }

    /// Deletes older snapshots to fit another of the newest one's size, and returns the size that it may have.
    fn make_room(&self) -> Result<u64, SnapshotError> {
        let dir = &self.schedule.dir;
        fs_utils::files::create_private_dir(dir).map_err(SnapshotError::file("create", dir))?;
        self.reclaim(true)?;
        Ok(Limits::of(self.space()?, self.disk_budget).next_bytes_max())
    }

    /// Samples the free space while there is a snapshot to delete. That writes nothing.
    async fn reclaim_continually(&self) -> Infallible {
        loop {
            let files = self.clone();
            match blocking::run(move || files.reclaim(false)).await {
                Ok(Some(limits)) => sleep(limits.sample_interval()).await,
                // The next snapshot reports an unusable directory.
                Ok(None) | Err(_) => std::future::pending::<!>().await,
            }
        }
    }

    /// Deletes the snapshots that exceed the limits. Returns those limits, if more snapshots can be deleted later.
    fn reclaim(&self, is_another_due: bool) -> Result<Option<Limits>, SnapshotError> {
        let paths: Vec<_> = self.list()?.into_iter().map(|(name, _)| self.schedule.dir.join(name)).collect();
        let sizes: Vec<_> = paths.iter().map(|path| fs::metadata(path).map_or(0, |metadata| metadata.len())).collect();
        let limits = Limits::of(self.space()?, self.disk_budget);
        let needed = sizes.last().copied().filter(|_| is_another_due).unwrap_or(0);

        let excess = limits.excess(&sizes, needed);
        for path in &paths[..excess] {
            ignore_not_found(fs::remove_file(path)).map_err(SnapshotError::file("delete", path))?;
            tracing::info!(path = %path.display(), "deleted a snapshot to free disk space");
        }
        Ok((paths.len() - excess > 1).then_some(limits))
    }

    fn space(&self) -> Result<Space, SnapshotError> {
        Space::of(&self.schedule.dir).map_err(SnapshotError::file("measure", &self.schedule.dir))
    }
}

/// The disk space of the snapshots, in bytes.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// Their maximum total size.
    share: u64,
    available: u64,
    /// The space that they must leave free.
    reserve: u64,
}

impl Limits {
    fn of(space: Space, budget: DiskBudget) -> Self {
        // As in the disk budget, a filesystem that reports no size has only its own errors as a limit.
        if space.capacity == 0 {
            return Self { share: u64::MAX, available: u64::MAX, reserve: 0 };
        }

        let margin = (space.usable / MARGIN_DIVISOR).min(MARGIN_BYTES_MAX);
        let reserve = budget.reserve(Writer::Image, space).saturating_add(margin);
        Self { share: space.usable / SHARE_DIVISOR, available: space.available, reserve }
    }

    fn spare(self) -> u64 {
        self.available.saturating_sub(self.reserve)
    }

    fn next_bytes_max(self) -> u64 {
        self.spare().min(self.share)
    }

    fn sample_interval(self) -> Duration {
        Duration::from_secs(self.spare() / FILL_BYTES_PER_SECOND).clamp(SAMPLE_INTERVAL_MIN, SAMPLE_INTERVAL_MAX)
    }

    /// Returns how many of the snapshots with `sizes`, oldest first, must be deleted to have `needed` spare bytes and
    /// to stay within the share. It never counts the newest.
    fn excess(self, sizes: &[u64], needed: u64) -> usize {
        let older = sizes.len().saturating_sub(1);
        let fits = |count: &usize| {
            let (deleted, retained) = sizes.split_at(*count);
            retained.iter().sum::<u64>() <= self.share
                && self.available.saturating_add(deleted.iter().sum()) >= self.reserve.saturating_add(needed)
        };
        (0..older).find(fits).unwrap_or(older)
    }
}

/// Hashes the versions of everything but [`HEARTBEATS`]. Equal results of one process mean that nothing else has
/// changed.
async fn fingerprint(source: &Source) -> Result<u64, SnapshotError> {
    let keyspace = source.store.keyspace().clone();
    let guest_revision = source.guest_store.store().map(|store| store.keyspace().revision());
    blocking::run(move || {
        let kvs = keyspace.range(&RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::all()) })?.kvs;

        let mut hasher = DefaultHasher::new();
        guest_revision.hash(&mut hasher);
        for kv in kvs {
            let is_heartbeat = HEARTBEATS.iter().any(|prefix| kv.key.starts_with(prefix.as_bytes()));
            if !is_heartbeat {
                (kv.key, kv.mod_revision).hash(&mut hasher);
            }
        }
        Ok(hasher.finish())
    })
    .await
}

#[cfg(test)]
mod tests {
    use component_base::{Entropy, entropy::SeededEntropy};

    use super::*;

    const GIB: u64 = 1 << 30;
    const FIVE_PERCENT: DiskBudget = DiskBudget { eviction_bytes: 0, eviction_millipercent: 5_000 };

    fn disk(size: u64, available: u64) -> Space {
        Space { capacity: size, usable: size, available, inodes: 0, free_inodes: 0 }
    }

    #[test]
    fn snapshots_are_skipped_and_reclaimed_before_any_other_writer_is_rejected() {
        for size in [GIB / 16, GIB, 64 * GIB, 4096 * GIB] {
            let space = disk(size, FIVE_PERCENT.reserve(Writer::Image, disk(size, 0)) + size / 10_000);
            let limits = Limits::of(space, FIVE_PERCENT);

            assert_eq!(FIVE_PERCENT.check(Writer::Image, space, 1), Ok(()));
            assert_eq!((limits.next_bytes_max(), limits.excess(&[1, 1, 1], 0)), (0, 2), "{size}");
            assert_eq!(Limits::of(disk(size, size), FIVE_PERCENT).next_bytes_max(), size / 10);
        }
    }

    #[test]
    fn fewest_snapshots_are_deleted_and_never_the_newest() {
        for seed in 0..500 {
            let mut random = [0; 10];
            SeededEntropy::new(seed).fill(&mut random);
            let [count, share, available, reserve, needed, sizes @ ..] = random.map(u64::from);
            let sizes = &sizes[..count as usize % 6];
            let limits = Limits { share: share * 4, available: available * 2, reserve };
            let fits = |deleted: usize| {
                let freed: u64 = sizes[..deleted].iter().sum();
                sizes.iter().sum::<u64>() - freed <= limits.share && limits.available + freed >= reserve + needed
            };

            let excess = limits.excess(sizes, needed);
            assert!(excess < sizes.len().max(1), "seed {seed}");
            assert!(fits(excess) || excess + 1 >= sizes.len(), "seed {seed}");
            assert!(!(0..excess).any(fits), "seed {seed}");
        }
    }
}
