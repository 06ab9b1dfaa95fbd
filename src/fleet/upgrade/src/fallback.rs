//! The return from a release that has passed its trial, and no longer starts.
//!
//! The launcher counts each start, and the release resets the count once it runs. After [`FAILED_STARTS_MAX`] failures
//! the launcher tries the previous binary, then the packaged one, and then begins again. Such a [`Fallback`] becomes
//! permanent only once it has started. A fault that stops every release therefore changes nothing, and neither does a
//! fallback that rejects the format of the data.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
};

use fs_utils::files;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Installed, Outcome, Progress, Slots, State};

/// The number of consecutive failed starts after which the launcher tries a fallback.
pub const FAILED_STARTS_MAX: usize = 3;

/// The SHA-256 of a context, and then the count as a little-endian `u32`.
const COUNT_FILE: &str = "starts";
const COUNT_FILE_BYTES: usize = 36;
/// Marks the slot of a release that resets the count.
const MARKER_FILE: &str = "reports-starts";

/// A start of another binary in place of the current one. The launcher passes it to that binary, which may be of a
/// later release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallback {
    /// The current binary.
    pub failed: Installed,
    /// Its fault.
    pub cause: String,
    /// The binary that runs instead. `None` stands for the packaged one.
    pub binary: Option<Installed>,
}

impl Slots {
    /// Returns whether a binary exists and is not empty. An empty file would run as a shell script.
    pub fn has_binary(&self, installed: &Installed) -> bool {
        fs::metadata(self.binary(installed)).is_ok_and(|metadata| metadata.len() > 0)
    }

    /// Returns whether a release calls [`Self::reset_starts`]. Each start of an older one would seem to have failed.
    pub fn reports_starts(&self, installed: &Installed) -> bool {
        self.binary(installed).with_file_name(MARKER_FILE).exists()
    }

    /// Makes [`Self::reports_starts`] true. A release calls this in its trial.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_reports_starts(&self, installed: &Installed) -> io::Result<()> {
        files::write_private(&self.binary(installed).with_file_name(MARKER_FILE), b"")
    }

    /// Counts a start, and returns the number of failed ones before it. The count begins again whenever `context`
    /// changes, and is 0 if it cannot be written.
    pub fn count_start(&self, context: &str) -> usize {
        let digest = Sha256::digest(context).to_vec();
        let stored = fs::read(self.dir().join(COUNT_FILE)).unwrap_or_default();
        let count = stored.strip_prefix(digest.as_slice()).and_then(|rest| rest.first_chunk::<4>());
        let failed = count.map_or(0, |bytes| u32::from_le_bytes(*bytes));

        let next = [digest, failed.wrapping_add(1).to_le_bytes().to_vec()].concat();
        self.write_count(&next).map_or(0, |()| failed as usize)
    }

    /// Records that the last start has not failed.
    pub fn reset_starts(&self) {
        // The launcher ignores a count that it cannot write.
        let _ = self.write_count(&[0; COUNT_FILE_BYTES]);
    }

    /// Overwrites the file in place, which a full disk allows. It needs no sync, because a count ends with its boot.
    fn write_count(&self, content: &[u8]) -> io::Result<()> {
        let path = self.dir().join(COUNT_FILE);
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?.write_all(content)
    }

    /// Returns whether to try the current binary after `failed` starts, and the [`Fallback::binary`] values to try next.
    pub fn candidates(&self, state: &State, failed: usize) -> (bool, Vec<Option<Installed>>) {
        let previous = state.previous.clone().filter(|it| self.has_binary(it) && self.reports_starts(it));
        let mut fallbacks = Vec::from_iter(previous.map(Some));
        fallbacks.push(None);

        let position = failed % (FAILED_STARTS_MAX + fallbacks.len());
        (position < FAILED_STARTS_MAX, fallbacks.split_off(position.saturating_sub(FAILED_STARTS_MAX)))
    }
}

impl State {
    /// Makes a fallback permanent. Returns false if the release that it replaces is no longer the current one.
    pub(crate) fn go_back(&mut self, Fallback { failed, cause, binary }: &Fallback) -> bool {
        if self.current.as_ref() != Some(failed) {
            return false;
        }
        self.current.clone_from(binary);
        self.previous = None;

        // A host never repeats the rollout with this ID.
        let id = self.last.take().map(|last| last.id).unwrap_or_default();
        let outcome = Outcome::Failed(format!("went back from version {}: {cause}", failed.version));
        self.last = Some(Progress { id, outcome });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 1.2.0 after 1.1.0.
    fn upgraded() -> (tempfile::TempDir, Slots, State) {
        let dir = tempfile::tempdir().expect("create directory");
        let slots = Slots::new(dir.path());
        let state: State = serde_json::from_str(include_str!("../testdata/state-2.json")).expect("valid sample");
        for installed in [&state.current, &state.previous].into_iter().flatten() {
            files::create_private_dir(&slots.dir().join(&installed.sha256)).expect("create slot");
            fs::write(slots.binary(installed), "binary").expect("write binary");
            slots.set_reports_starts(installed).expect("write marker");
        }
        slots.save(&state).expect("save state");
        (dir, slots, state)
    }

    #[test]
    fn count_begins_again_after_a_reset_a_new_context_or_damage() {
        let (_dir, slots, _) = upgraded();
        assert_eq!(["a", "a", "a", "b", "b"].map(|context| slots.count_start(context)), [0, 1, 2, 0, 1]);

        slots.reset_starts();
        assert_eq!(slots.count_start("b"), 0);

        for damage in [&[][..], &[7; 20], &[7; 99]] {
            fs::write(slots.dir().join(COUNT_FILE), damage).expect("write file");
            assert_eq!(["b", "b"].map(|context| slots.count_start(context)), [0, 1]);
        }
    }

    #[test]
    fn failures_cycle_through_the_current_previous_and_packaged_binary() {
        let (_dir, slots, state) = upgraded();
        let both = vec![state.previous.clone(), None];

        assert_eq!(slots.candidates(&state, 2), (true, both.clone()));
        assert_eq!(slots.candidates(&state, 3), (false, both.clone()));
        assert_eq!(slots.candidates(&state, 4), (false, vec![None]));
        assert_eq!(slots.candidates(&state, 5), (true, both));
    }

    #[test]
    fn empty_previous_binary_is_skipped() {
        let (_dir, slots, state) = upgraded();
        fs::write(slots.binary(state.previous.as_ref().unwrap()), "").expect("empty the binary");

        assert_eq!(slots.candidates(&state, 3), (false, vec![None]));
    }

    #[test]
    fn started_fallback_fails_the_rollout_and_deletes_the_release() {
        let (_dir, slots, before) = upgraded();
        let failed = before.current.unwrap();
        let fallback = Fallback { failed: failed.clone(), cause: "it hangs".to_owned(), binary: before.previous };

        let mut state = slots.open(Some(&fallback));

        let outcome = Outcome::Failed("went back from version 1.2.0: it hangs".to_owned());
        assert_eq!(state.last, Some(Progress { id: "r2".to_owned(), outcome }));
        assert_eq!((&state.current, &state.previous), (&fallback.binary, &None));
        assert_eq!(slots.load().expect("load state"), state);
        assert!(!slots.has_binary(&failed) && !state.go_back(&fallback));
    }
}
