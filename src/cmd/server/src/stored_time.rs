//! `clock.json`, from which a server that boots without a time source takes a lower bound of the time.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use component_base::{
    Clock, SystemClock, blocking,
    clock::{EARLIEST_PLAUSIBLE_TIME, correction},
};
use fs_utils::{files, state_files};
use jiff::{SignedDuration, Timestamp};
use raft::RaftStore;
use serde::{Deserialize, Serialize};

use crate::network::cluster_info;

const FILE: &str = "clock.json";
/// How often a clock that is not synchronized is stored. Each write wears flash.
const WRITE_INTERVAL: Duration = Duration::from_secs(4 * 3600);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The period in which the server has been part of a quorum.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Period {
    first: Timestamp,
    last: Timestamp,
    /// Whether the clock was synchronized at `last`. The database's modification times are then right, and replace
    /// further writes.
    synchronized: bool,
}

/// A server's `clock.json`.
pub struct StoredTime {
    path: PathBuf,
    period: Option<Period>,
}

impl StoredTime {
    /// Reads the file. An unreadable one counts as missing, and is overwritten.
    pub fn read(server_dir: &Path) -> Self {
        let path = server_dir.join(FILE);
        let period = state_files::read_json(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the stored time");
            None
        });
        Self { path, period }
    }

    /// Returns the time at which the server last ran if `now` is before it first ran, and otherwise `now`. A clock in
    /// between is trusted, because it may have been corrected after running ahead.
    ///
    /// The modification times in `database` cover the time since the last write of the file.
    pub fn lower_bound(&self, now: Timestamp, database: &Path) -> Timestamp {
        let Some(Period { last, synchronized, .. }) = self.period.filter(|period| now < period.first) else {
            return now;
        };
        let entries = fs::read_dir(database).into_iter().flatten().flatten();
        let modified = entries.filter_map(|file| Timestamp::try_from(file.metadata().ok()?.modified().ok()?).ok());
        let interval = SignedDuration::try_from(WRITE_INTERVAL).unwrap_or_default();
        modified.filter(|time| synchronized || time.duration_since(last) <= interval).fold(last.max(now), Ord::max)
    }

    /// Stores the time periodically, until the store closes. Each write follows a linearizable read, which a server
    /// whose clock is far ahead cannot make.
    pub async fn keep_updated(mut self, store: RaftStore) {
        let mut leader = store.leader();
        while leader.wait_for(Option::is_some).await.is_ok() {
            if cluster_info::read(&store).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }

            let jump = SystemClock.jump();
            if let Some(period) = self.extend(SystemClock.now(), correction::is_synchronized() == Some(true)) {
                let path = self.path.clone();
                let write = move || files::write_private(&path, &serde_json::to_vec(&period)?);
                match blocking::run(write).await {
                    Ok(()) => self.period = Some(period),
                    Err(error) => tracing::warn!(%error, "failed to store the time"),
                }
            }

            tokio::select! {
                () = tokio::time::sleep(WRITE_INTERVAL) => {}
                () = jump => {}
            }
        }
    }

    /// Returns the period up to `now`, or `None` if the file needs no update.
    fn extend(&self, now: Timestamp, synchronized: bool) -> Option<Period> {
        if synchronized && self.period.is_some_and(|period| period.synchronized && period.last <= now) {
            return None;
        }

        let first = self.period.map_or(now, |period| period.first.min(now)).max(EARLIEST_PLAUSIBLE_TIME);
        Some(Period { first, last: now, synchronized })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{"first":"2026-03-01T00:00:00Z","last":"2026-06-01T00:00:00Z","synchronized":false}"#;

    fn at(date: &str) -> Timestamp {
        format!("{date}T00:00:00Z").parse().unwrap()
    }

    fn stored(content: &str) -> (tempfile::TempDir, StoredTime) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), content).unwrap();
        let stored = StoredTime::read(dir.path());
        (dir, stored)
    }

    #[test]
    fn bound_applies_only_to_a_clock_from_before_the_first_run() {
        let (dir, mut stored) = stored(SAMPLE);
        let database = dir.path().join("missing");
        assert_eq!(stored.lower_bound(at("1970-01-01"), &database), at("2026-06-01"));
        assert_eq!(stored.lower_bound(at("2026-04-01"), &database), at("2026-04-01"));

        stored.period = stored.extend(at("2030-01-01"), false);
        stored.period = stored.extend(at("2026-07-01"), false);
        assert_eq!(stored.lower_bound(at("2026-02-01"), &database), at("2026-07-01"));
    }

    #[test]
    fn modification_times_refine_the_bound_within_the_write_interval() {
        let (dir, stored) = stored(SAMPLE);
        let recent = at("2026-06-01") + SignedDuration::from_mins(5);
        for (name, time) in [(FILE, recent), ("future", at("2030-01-01"))] {
            fs::File::create(dir.path().join(name)).unwrap().set_modified(time.into()).unwrap();
        }
        assert_eq!(stored.lower_bound(at("1970-01-01"), dir.path()), recent);
    }

    #[test]
    fn synchronized_clock_is_stored_once_and_then_read_from_modification_times() {
        let (dir, mut stored) = stored(SAMPLE);
        stored.period = stored.extend(at("2026-07-01"), true);
        assert!(stored.extend(at("2027-07-01"), true).is_none());
        assert!(stored.extend(at("2027-07-01"), false).is_some());

        fs::File::create(dir.path().join(FILE)).unwrap().set_modified(at("2027-07-01").into()).unwrap();
        assert_eq!(stored.lower_bound(at("1970-01-01"), dir.path()), at("2027-07-01"));
    }

    #[test]
    fn damaged_file_gives_no_bound() {
        let (dir, stored) = stored("{");
        assert_eq!(stored.lower_bound(at("1970-01-01"), dir.path()), at("1970-01-01"));
    }
}
