//! Container log rotation: an oversized log is renamed and the runtime reopens the original path.
//!
//! Log sizes are not polled. A write triggers a one-shot inotify watch, the size is checked ten seconds later, and the
//! watch is then re-armed. A busy container costs one check every ten seconds and an idle one costs nothing.
//!
//! Coracle's runtime and its shims rotate logs as they write, so this serves only other runtimes and the shims of older
//! versions.

use std::{
    collections::HashMap,
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::SharedClock;
use cri::{log::rotation, v1};
use parking_lot::Mutex;
use rustix::fs::inotify::{self, WatchFlags};
use tokio::io::unix::AsyncFd;

use crate::pod::observed_pod::ObservedContainer;

/// The time from a write to the check of the log's size.
const CHECK_DELAY: Duration = Duration::from_secs(10);

/// Rotates the logs of this node's containers.
#[derive(Clone)]
pub struct Rotation(Arc<Inner>);

struct Inner {
    instance: AsyncFd<OwnedFd>,
    armed: Mutex<HashMap<i32, Log>>,
    cri: cri::Clients,
    clock: SharedClock,
    bytes_max: u64,
    files_max: usize,
}

#[derive(Debug, Clone)]
struct Log {
    container_id: String,
    path: PathBuf,
}

impl Rotation {
    /// Creates a rotator for logs larger than `bytes_max` that keeps `files_max` files per container.
    pub fn new(cri: cri::Clients, clock: SharedClock, bytes_max: u64, files_max: usize) -> io::Result<Self> {
        let instance = fs_utils::watch::open()?;
        Ok(Self(Arc::new(Inner { instance, armed: Mutex::default(), cri, clock, bytes_max, files_max })))
    }

    /// Starts watching the log of a running container, unless the runtime rotates it.
    pub fn watch(&self, container: &ObservedContainer) {
        if !container.is_log_managed {
            self.arm(Log { container_id: container.id.to_string(), path: container.log_path.clone() });
        }
    }

    fn arm(&self, log: Log) {
        let mut armed = self.0.armed.lock();
        // A missing log needs no rotation.
        if let Ok(id) = inotify::add_watch(&self.0.instance, &log.path, WatchFlags::MODIFY | WatchFlags::ONESHOT) {
            armed.insert(id, log);
        }
    }

    /// Rotates logs until the future is dropped.
    pub async fn run(self) {
        let outcome = fs_utils::watch::read(&self.0.instance, |id| {
            // A one-shot watch fires a second event (`IN_IGNORED`) when it is removed.
            let Some(log) = self.0.armed.lock().remove(&id) else { return };
            let this = self.clone();
            tokio::spawn(async move {
                tokio::time::sleep(CHECK_DELAY).await;
                if let Err(error) = this.rotate_if_needed(&log).await {
                    tracing::warn!(%error, path = %log.path.display(), "failed to rotate container log");
                }
                this.arm(log);
            });
        });
        if let Err(error) = outcome.await {
            tracing::error!(%error, "failed to read inotify events for container logs");
        }
    }

    async fn rotate_if_needed(&self, log: &Log) -> io::Result<()> {
        match tokio::fs::metadata(&log.path).await {
            Ok(metadata) if metadata.len() > self.0.bytes_max => {}
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        }

        let rotated = rotation::rename(&log.path, &self.0.clock)?;
        let request = v1::ReopenContainerLogRequest { container_id: log.container_id.clone() };
        if let Err(status) = self.0.cri.runtime.clone().reopen_container_log(request).await {
            // The runtime still writes to the old file, so restore its name.
            tokio::fs::rename(&rotated, &log.path).await?;
            return Err(io::Error::other(status.message().to_owned()));
        }

        let path = log.path.clone();
        let files_max = self.0.files_max;
        component_base::blocking::run(move || rotation::remove_excess(&path, files_max)).await
    }

    /// Removes a log and its rotated files.
    pub async fn remove(&self, path: &Path) {
        for path in rotation::rotated_files(path).unwrap_or_default().iter().map(PathBuf::as_path).chain([path]) {
            // The file may not exist.
            let _ = tokio::fs::remove_file(path).await;
        }
    }
}
