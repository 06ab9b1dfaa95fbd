//! Detects a server that crashes soon after each start, and names the way back in.
//!
//! A process that runs out of memory can log nothing, so the next one does. Each start adds a byte to a file, which is removed
//! once the server has run for a while or has ended by itself.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use fs_utils::data_dir;

const FILE: &str = "unfinished-starts";
const REPORTED_CRASHES_MIN: u64 = 3;
const STABLE_UPTIME: Duration = Duration::from_mins(5);

/// The record of a start that may still end in a crash.
pub(super) struct UnfinishedStart(PathBuf);

impl UnfinishedStart {
    /// Records this start if the host is a server, and reports the crashes before it.
    pub fn record(data_dir: &Path) -> Self {
        let path = data_dir.join(data_dir::SERVER).join(FILE);
        // An agent has no such directory, and a full disk must not keep a server from starting.
        if let Ok(crashes @ REPORTED_CRASHES_MIN..) = append(&path) {
            tracing::warn!(
                "this server has crashed or lost power soon after each of its last {crashes} starts; if an object is the cause, \
                 start it with --api-only, and change or delete that object"
            );
        }
        Self(path)
    }

    /// Awaits `role`, and resets the count once it has run for long enough.
    pub async fn finish_when_stable<T>(&self, role: impl Future<Output = T>) -> T {
        let stable = async {
            tokio::time::sleep(STABLE_UPTIME).await;
            self.finish();
            std::future::pending().await
        };
        tokio::select! {
            exit = role => exit,
            never = stable => never,
        }
    }

    /// Resets the count.
    pub fn finish(&self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Adds a byte to the file, and returns its previous length.
fn append(path: &Path) -> io::Result<u64> {
    let mut file = File::options().append(true).create(true).open(path)?;
    let length = file.metadata()?.len();
    file.write_all(b".")?;
    Ok(length)
}
