//! The usage of volumes, measured when metrics are requested.

use std::{io, path::Path, sync::Arc, time::Duration};

use parking_lot::Mutex;
use plugin_api::csi::{Unit, VolumeUsage};
use serde::Serialize;
use tokio::time::Instant;

use super::{Error, Mount, Phase, csi_volume::CsiVolume, host, spec::VolumeId};
use crate::VolumeManager;

/// How long a measurement is reused.
const MAX_AGE: Duration = Duration::from_secs(10);
/// How long a request waits for measurements. A later request gets those that take longer.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The usage of a volume, with the field names of the Summary API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The size of the filesystem.
    pub capacity_bytes: u64,
    /// The free space that unprivileged users can allocate.
    pub available_bytes: u64,
    /// The allocated space.
    pub used_bytes: u64,
    /// The total number of inodes.
    pub inodes: u64,
    /// The number of free inodes.
    pub inodes_free: u64,
    /// The number of allocated inodes.
    pub inodes_used: u64,
}

#[derive(Debug, Default)]
pub(super) struct UsageCache {
    latest: Mutex<Option<Usage>>,
    /// Locked during a measurement, so that those of a hung volume do not pile up.
    measured_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl Usage {
    /// Measures the filesystem that contains `path`. This blocks.
    pub fn of_filesystem(path: &Path) -> io::Result<Self> {
        let fs = rustix::fs::statvfs(path)?;
        Ok(Self {
            capacity_bytes: fs.f_blocks.saturating_mul(fs.f_frsize),
            available_bytes: fs.f_bavail.saturating_mul(fs.f_frsize),
            used_bytes: fs.f_blocks.saturating_sub(fs.f_bfree).saturating_mul(fs.f_frsize),
            inodes: fs.f_files,
            inodes_free: fs.f_ffree,
            inodes_used: fs.f_files.saturating_sub(fs.f_ffree),
        })
    }

    fn from_csi(reported: &[VolumeUsage]) -> Option<Self> {
        let find = |unit| {
            let usage = reported.iter().find(|usage| usage.unit() == unit)?;
            Some([usage.total, usage.available, usage.used].map(|count| u64::try_from(count).unwrap_or(0)))
        };
        let [capacity_bytes, available_bytes, used_bytes] = find(Unit::Bytes)?;
        let [inodes, inodes_free, inodes_used] = find(Unit::Inodes).unwrap_or_default();
        Some(Self { capacity_bytes, available_bytes, used_bytes, inodes, inodes_free, inodes_used })
    }
}

impl Mount {
    /// Returns the result of the last [`VolumeManager::refresh_usage`].
    pub fn usage(&self) -> Option<Usage> {
        *self.usage.latest.lock()
    }

    async fn measure(&self, manager: &VolumeManager) -> Result<Option<Usage>, Error> {
        match &self.location.volume {
            VolumeId::Csi { driver, handle } => {
                Ok(Usage::from_csi(&CsiVolume::new(manager, &self.location, driver, handle)?.usage().await?))
            }
            VolumeId::Nfs { .. } | VolumeId::Image { .. } => {
                host::blocking("measure", self.path(), Usage::of_filesystem).await.map(Some)
            }
        }
    }
}

impl VolumeManager {
    /// Measures the mounts whose usage is outdated.
    pub async fn refresh_usage(self: &Arc<Self>) {
        let mounts: Vec<_> = self.mounts.by_pod.lock().values().flatten().cloned().collect();
        let mut measurements = Vec::new();

        for mount in mounts {
            let is_mounted = *mount.phase.borrow() == Phase::Ready && !mount.released.is_cancelled();
            let Ok(mut measured_at) = mount.usage.measured_at.clone().try_lock_owned() else { continue };
            if !is_mounted || measured_at.is_some_and(|time| time.elapsed() < MAX_AGE) {
                continue;
            }

            let manager = self.clone();
            measurements.push(tokio::spawn(async move {
                let usage = mount.measure(&manager).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, volume = mount.location.name, "failed to measure volume");
                    None
                });
                *mount.usage.latest.lock() = usage;
                *measured_at = Some(Instant::now());
            }));
        }

        let _ = tokio::time::timeout(REFRESH_TIMEOUT, futures::future::join_all(measurements)).await;
    }
}
