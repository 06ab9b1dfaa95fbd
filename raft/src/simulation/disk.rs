//! A simulated disk with latency, injected failures and loss of unsynced data on power failure.
//!
//! It sits on top of a real RocksDB with real files. Unsynced data is the tail of the WAL: a power cut keeps an
//! arbitrary prefix of it, possibly ending mid-record. RocksDB syncs all other files before relying on them.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use storage::{SimulatedDisk, StoreError};
use tokio::{sync::watch, time::sleep};

use super::flaw::{Flaw, flawed};

pub(crate) struct SlowDisk {
    dir: PathBuf,
    state: Mutex<State>,
    is_hung: watch::Sender<bool>,
}

struct State {
    random: StdRng,
    /// The maximum write latency in milliseconds.
    max_latency: u64,
    /// The extra latency of every sync in milliseconds, if the disk is slow.
    sync_latency: Option<RangeInclusive<u64>>,
    /// Extra latency for the next write.
    stall: Duration,
    fault: Option<DiskFault>,
    /// The synced length of each WAL file.
    synced: BTreeMap<OsString, u64>,
    syncs: u64,
}

/// An injected disk failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskFault {
    /// Writes fail with a full disk.
    Full,
    /// Syncs fail.
    Sync,
}

impl SlowDisk {
    pub(super) fn new(dir: &Path, seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let state = State {
            random,
            max_latency: 1,
            sync_latency: None,
            stall: Duration::ZERO,
            fault: None,
            synced: BTreeMap::new(),
            syncs: 0,
        };
        Self { dir: dir.to_owned(), state: Mutex::new(state), is_hung: watch::Sender::new(false) }
    }

    pub(super) fn set_max_latency(&self, milliseconds: u64) {
        self.state.lock().max_latency = milliseconds;
    }

    pub(super) fn set_sync_latency(&self, milliseconds: Option<RangeInclusive<u64>>) {
        self.state.lock().sync_latency = milliseconds;
    }

    /// Blocks or unblocks all writes and syncs of the log.
    pub(super) fn set_hung(&self, is_hung: bool) {
        self.is_hung.send_replace(is_hung);
    }

    /// Ends every fault and delay.
    pub(super) fn repair(&self) {
        self.set_fault(None);
        self.set_sync_latency(None);
        self.set_hung(false);
        self.stall(Duration::ZERO);
    }

    /// Delays the next write.
    pub(super) fn stall(&self, stall: Duration) {
        self.state.lock().stall = stall;
    }

    pub(super) fn set_fault(&self, fault: Option<DiskFault>) {
        self.state.lock().fault = fault;
    }

    /// Sleeps for the latency of one write.
    pub(crate) async fn wait(&self) {
        let wait = {
            let mut state = self.state.lock();
            let max_latency = state.max_latency;
            Duration::from_millis(state.random.random_range(0..=max_latency)) + std::mem::take(&mut state.stall)
        };
        if !wait.is_zero() {
            sleep(wait).await;
        }
        self.is_hung.subscribe().wait_for(|is_hung| !is_hung).await.expect("the disk owns the sender");
    }

    /// Sleeps for the extra latency of one sync.
    pub(crate) async fn wait_for_sync(&self) {
        let Some(latency) = self.state.lock().sync_latency.clone() else { return };
        let milliseconds = self.state.lock().random.random_range(latency);
        sleep(Duration::from_millis(milliseconds)).await;
    }

    /// Returns the number of syncs.
    pub(super) fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Returns the total size of the WAL files.
    pub(super) fn wal_bytes(&self) -> u64 {
        self.logs().values().sum()
    }

    /// Returns the WAL files and their lengths.
    fn logs(&self) -> BTreeMap<OsString, u64> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        files
            .filter(|file| file.path().extension().is_some_and(|extension| extension == "log"))
            .filter_map(|file| Some((file.file_name(), file.metadata().ok()?.len())))
            .collect()
    }

    /// Simulates a power cut. The database must be closed.
    pub(super) fn cut(&self) {
        let logs = self.logs();
        let mut state = self.state.lock();

        // Only the newest WAL can lose data: RocksDB syncs a closed WAL, and records its length, before relying on an
        // SST file.
        for (name, length) in logs.iter().rev().take(1) {
            let synced = state.synced.get(name).copied().unwrap_or(0).min(*length);
            let surviving = match state.random.random_range(0..4) {
                0 => synced,
                1 => *length,
                _ => state.random.random_range(synced..=*length),
            };
            let file = File::options().write(true).open(self.dir.join(name)).expect("the file was just listed");
            file.set_len(surviving).expect("truncating a temporary file succeeds");
        }

        drop(state);
        self.mark_all_durable();
    }

    /// Marks all current data as durable.
    pub(super) fn mark_all_durable(&self) {
        let logs = self.logs();
        self.state.lock().synced = logs;
    }
}

impl SimulatedDisk for SlowDisk {
    fn write(&self) -> Result<(), StoreError> {
        match self.state.lock().fault {
            Some(DiskFault::Full) => Err(StoreError::Io("No space left on the simulated device".to_owned())),
            _ => Ok(()),
        }
    }

    fn sync(&self) -> Result<(), StoreError> {
        if self.state.lock().fault == Some(DiskFault::Sync) {
            return Err(StoreError::Io("the simulated device cannot sync".to_owned()));
        }
        self.state.lock().syncs += 1;
        if !flawed(Flaw::LostSync) {
            self.mark_all_durable();
        }
        Ok(())
    }
}
