//! Saves snapshots at an interval and after rotations, and deletes the oldest.
//!
//! The directory is the only state: the next snapshot is due one interval after the newest one. A host that is rarely
//! on for a whole interval therefore still takes snapshots, and one that restarts often takes no more than usual.
//! A snapshot is due at once if the newest one has other keys than the server, even if they changed before it started.

use std::{
    fs,
    io::{self, Write},
    num::NonZeroUsize,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use component_base::{Backoff, blocking, failpoint, panics};
use encryption::KeyId;
use event_recorder::{Recorder, Severity};
use fs_utils::{disk_budget::DiskBudget, ignore_not_found};
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use storage::Store;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Header, PartialFile, S3Settings, SnapshotError, Source, directory,
    retention::{self, Candidate, INCOMPLETE_SUFFIX},
    save::Snapshot,
    uploader::Uploader,
    volumes::{self, save::Problems},
};

/// The label under which panics are counted.
const TASK_NAME: &str = "snapshot";
/// The delay after the first failure. It doubles up to the interval.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A snapshot is often due at start-up. It waits this long for the nodes to start too, or for their volumes to be
/// restored.
const NODES_TIMEOUT: Duration = Duration::from_mins(5);

/// The settings of scheduled snapshots.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// The directory for the files.
    pub dir: PathBuf,
    /// The time between two snapshots.
    pub interval: Duration,
    /// The number of this server's scheduled snapshots to retain.
    pub retention: NonZeroUsize,
    /// Whether the snapshots include local volumes.
    pub volumes: bool,
    /// The prefix to which they are also uploaded.
    pub s3: Option<S3Settings>,
}

impl Schedule {
    /// Saves snapshots until `stopping` is cancelled. `server` makes the file names unique to this server, so that it
    /// never deletes another's from a shared directory.
    pub fn run(
        self,
        source: Arc<Source>,
        server: String,
        disk_budget: DiskBudget,
        events: Recorder,
        stopping: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let files = Files { schedule: self, disk_budget, prefix: format!("{}{server}-", directory::SCHEDULED_PREFIX) };
        let uploader = files.schedule.s3.clone().map(|settings| Uploader { files: files.clone(), settings });
        async move {
            let saved = Notify::new();
            let uploading = OptionFuture::from(uploader.map(|uploader| uploader.run(&source, &saved, &events)));
            tokio::select! {
                () = files.run(&source, &saved, &events, stopping) => {}
                Some(never) = uploading => match never {},
            }
        }
        .boxed()
    }
}

/// The scheduled snapshots of one server.
#[derive(Clone)]
pub(crate) struct Files {
    pub schedule: Schedule,
    pub disk_budget: DiskBudget,
    pub prefix: String,
}

impl Files {
    async fn run(self, source: &Source, saved: &Notify, events: &Recorder, stopping: CancellationToken) {
        let mut backoff = Backoff::new(RETRY_DELAY, self.schedule.interval);
        let started_at = Instant::now();
        while stopping.run_until_cancelled(self.wait_until_due(source, None)).await.is_some() {
            if self.schedule.volumes {
                stopping.run_until_cancelled(volumes::wait_for_data(source, started_at + NODES_TIMEOUT)).await;
            }

            match catch_panic(self.save(source, u64::MAX, &stopping)).await {
                Ok((_, problems)) => {
                    problems.warnings.into_iter().for_each(|warning| warn(events, "VolumeBackupWarning", warning));
                    saved.notify_one();
                    backoff.reset();
                }
                Err(_) if stopping.is_cancelled() => return,
                Err(error) => {
                    let message = format!("failed to save a snapshot in {}: {error}", self.schedule.dir.display());
                    warn(events, "SnapshotFailed", message);
                    stopping.run_until_cancelled(backoff.wait()).await;
                }
            }
        }
    }

    /// `unchanged_at` is a time at which the newest snapshot was still up to date. The interval then counts from there.
    pub async fn wait_until_due(&self, source: &Source, unchanged_at: Option<Timestamp>) {
        loop {
            let jump = source.clock.jump();
            let mut pki_changes = source.pki.subscribe();
            let revision = source.store.revision();
            let files = self.clone();
            // If the directory is unusable, saving reports it.
            let Some((_, mut newest)) = blocking::run(move || files.list().ok()?.pop()).await else { return };
            newest.created = unchanged_at.unwrap_or(newest.created);

            let active_key = source.encryption.active_key();
            let pki_version = source.pki.keyring().version();
            let delay = delay(&newest, active_key, pki_version, source.clock.now(), self.schedule.interval);
            tokio::select! {
                () = sleep(delay) => return,
                () = jump => {}
                Ok(()) = pki_changes.changed() => {}
                () = source.encryption.wait_for_change(revision) => {}
            }
        }
    }

    /// Returns the file's path. Fails if it would be larger than `bytes_max`.
    pub async fn save(
        &self,
        source: &Source,
        bytes_max: u64,
        stopping: &CancellationToken,
    ) -> Result<(PathBuf, Problems), SnapshotError> {
        let snapshot =
            stopping.run_until_cancelled(source.take(self.schedule.volumes)).await.ok_or_else(shutting_down)??;
        let files = self.clone();
        let stopping = stopping.clone();
        blocking::run(move || files.write(&snapshot, bytes_max, stopping)).await
    }

    /// Old snapshots are deleted only once the new one is durable.
    fn write(
        &self,
        snapshot: &Snapshot,
        bytes_max: u64,
        stopping: CancellationToken,
    ) -> Result<(PathBuf, Problems), SnapshotError> {
        let dir = &self.schedule.dir;
        let file = PartialFile::create(dir, &self.prefix, self.disk_budget)?;
        let mut out = CancellableFile { file, bytes: 0, bytes_max, stopping: stopping.clone() };
        failpoint::check(TASK_NAME);
        let problems = snapshot.write_to(&mut out, &stopping)?;

        let suffix = if problems.inventory.is_complete() { "" } else { INCOMPLETE_SUFFIX };
        let name = directory::file_name(&self.prefix, &snapshot.header, suffix);
        if let Some(path) = retention::inventory_name(&name).map(|name| dir.join(name)) {
            let inventory = serde_json::to_vec(&problems.inventory).map_err(io::Error::from)?;
            fs_utils::files::write_private(&path, &inventory).map_err(SnapshotError::file("write", &path))?;
        }

        let path = dir.join(&name);
        out.file.persist(&path)?;
        tracing::info!(path = %path.display(), "saved a snapshot");

        self.delete_expired(name)?;
        Ok((path, problems))
    }

    fn delete_expired(&self, newest: String) -> Result<(), SnapshotError> {
        let candidate = |name: String| self.read_inventory(&name).map(|json| Candidate::new(name, json.as_deref()));
        let older = self.list()?.into_iter().map(|(name, _)| name).filter(|name| *name != newest);
        let older: Vec<_> = older.map(candidate).collect::<Result<_, _>>()?;

        for name in retention::expired(&older, &candidate(newest)?, self.schedule.retention) {
            let path = self.schedule.dir.join(name);
            ignore_not_found(fs::remove_file(&path)).map_err(SnapshotError::file("delete", &path))?;
        }
        Ok(())
    }

    /// Returns the content of a snapshot's inventory file, if it has one.
    pub fn read_inventory(&self, snapshot: &str) -> Result<Option<Vec<u8>>, SnapshotError> {
        let Some(name) = retention::inventory_name(snapshot) else { return Ok(None) };
        let path = self.schedule.dir.join(name);
        ignore_not_found(fs::read(&path).map(Some)).map_err(SnapshotError::file("read", &path))
    }

    /// Lists the file names from oldest to newest.
    pub fn list(&self) -> Result<Vec<(String, Header)>, SnapshotError> {
        let own = directory::list(&self.schedule.dir)?.into_iter().filter_map(|entry| {
            let name = entry.path.file_name()?.to_str().filter(|name| name.starts_with(&self.prefix))?;
            Some((name.to_owned(), entry.header.ok()?))
        });
        Ok(own.collect())
    }
}

/// Returns the time until the snapshot after `newest` is due.
fn delay(newest: &Header, active_key: Option<KeyId>, pki_version: u64, now: Timestamp, interval: Duration) -> Duration {
    // A rotation erases the key of the earlier snapshots.
    if active_key.is_some_and(|key| key != newest.key) {
        return Duration::ZERO;
    }

    // Restoring earlier CAs or service account keys would invalidate the credentials that were issued since.
    if pki_version != newest.pki_version {
        return Duration::ZERO;
    }

    // The age is negative on a host that has booted without a clock.
    let age = Duration::try_from(now.duration_since(newest.created)).unwrap_or_default();
    interval.saturating_sub(age)
}

/// Turns a panic into the failure of one attempt, so that it does not restart the server.
pub(crate) async fn catch_panic<T>(
    attempt: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    panics::catch(TASK_NAME, attempt).await?
}

pub(crate) fn warn(events: &Recorder, reason: &'static str, message: String) {
    tracing::error!("{message}");
    events.record(kube_system(), Severity::Warning, reason, message);
}

/// A server is no API object, so its Events refer to the control plane's namespace.
fn kube_system() -> ObjectReference {
    let name = Some("kube-system".to_owned());
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Namespace".to_owned()),
        namespace: name.clone(),
        name,
        ..ObjectReference::default()
    }
}

/// Fails once shutdown begins, so that a large snapshot does not delay it, or at the size limit.
struct CancellableFile {
    file: PartialFile,
    bytes: u64,
    bytes_max: u64,
    stopping: CancellationToken,
}

impl Write for CancellableFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.stopping.is_cancelled() {
            return Err(shutting_down());
        }
        if self.bytes + bytes.len() as u64 > self.bytes_max {
            let message = format!(
                "the default schedule may use only {} MiB of the disk; free some space, or set snapshot-interval",
                self.bytes_max >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }

        let count = self.file.write(bytes)?;
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn shutting_down() -> io::Error {
    io::Error::other("the server is shutting down")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_due_after_the_interval_or_a_key_rotation() {
        let [key, other] = ["0000000000000001", "0000000000000002"].map(|id| id.parse::<KeyId>().unwrap());
        let at = |second| Timestamp::from_second(second).unwrap();
        let newest = Header {
            created: at(1000),
            revision: 5,
            store_format: 3,
            key,
            pki_version: 2,
            missing_blobs: 0,
            volumes: 0,
            guest_revision: None,
        };
        let seconds = |key, now| delay(&newest, Some(key), 2, at(now), Duration::from_secs(100)).as_secs();

        assert_eq!([seconds(key, 1000), seconds(key, 1030), seconds(key, 9000)], [100, 70, 0]);
        assert_eq!(seconds(other, 1030), 0);
        assert_eq!(delay(&newest, Some(key), 3, at(1030), Duration::from_secs(100)), Duration::ZERO);
        assert_eq!(seconds(key, 0), 100, "a clock in the past neither stops snapshots nor takes one at each boot");
    }
}
