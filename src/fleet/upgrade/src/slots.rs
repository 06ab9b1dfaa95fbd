//! The binaries that upgrades have installed on a host, and the choice between them.
//!
//! ```text
//! DATA-DIR/upgrade/state.json               the choice; replaced atomically, so every step survives a power cut
//! DATA-DIR/upgrade/state-copy.json          read if that is damaged
//! DATA-DIR/upgrade/SHA256/coracle           the binary from the package with this checksum
//! DATA-DIR/upgrade/SHA256/package           that package, during its download
//! DATA-DIR/upgrade/SHA256/reports-starts    exists if the launcher may count that binary's failed starts
//! DATA-DIR/upgrade/starts                   that count
//! DATA-DIR/upgrade/problem                  why the running trial has not passed yet
//! ```
//!
//! The packaged binary reads the state that any later release has written. New fields must be optional, and it drops them.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use fs_utils::{files, repairs};
use semver::Version;
use serde::{Deserialize, Serialize};

use crate::{Fallback, Outcome, Progress, running_version};

const STATE_FILE: &str = "state.json";
/// Not an `fs_utils::mirror`, which would take an earlier launcher's count of a trial's starts for a flipped bit.
const COPY_FILE: &str = "state-copy.json";
const PROBLEM_FILE: &str = "problem";
/// Has the ID of a trial that must reach the hub. It is no part of the state, because an older launcher would drop the field.
const NEEDS_HUB_FILE: &str = "needs-hub";
/// A trial that a power cut or a stop has interrupted starts again, unless the new binary seems to be the cause.
const TRIAL_STARTS_MAX: u32 = 3;

/// The directory of one process's upgrades.
#[derive(Debug, Clone)]
pub struct Slots {
    dir: PathBuf,
}

/// The content of `state.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The packaged binary, as it was at the last start.
    launcher: Option<FileVersion>,
    /// The binary that has passed its trial. `None` stands for the packaged one.
    pub current: Option<Installed>,
    /// The binary that `current` has replaced, unless that is the packaged one.
    pub previous: Option<Installed>,
    /// The binary that the next start tries.
    pub trial: Option<Trial>,
    /// The result of the latest rollout that has ended on this host.
    pub last: Option<Progress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FileVersion {
    bytes: u64,
    modified: i64,
}

/// A binary in [`Slots`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installed {
    /// The checksum of its package.
    pub sha256: String,
    /// Its version.
    pub version: Version,
}

/// A run of a new binary that is undone unless the host becomes healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trial {
    /// The ID of the rollout.
    pub id: String,
    /// The new binary.
    pub binary: Installed,
    /// How often it has been started.
    pub starts: u32,
    /// The time in which it must pass.
    pub timeout_seconds: u64,
    /// The time in which its role must start, because the host serves no Ingress or DNS until then.
    pub start_timeout_seconds: Option<u64>,
    /// The time for which the host must stay healthy.
    pub min_ready_seconds: u64,
    /// The [`raft::LEVEL`] of the previous binary. A server advertises no more during the trial, so no new format is written.
    pub feature_level: u32,
    /// The UIDs of the Pods that were Ready before.
    pub ready_pods: BTreeSet<String>,
}

impl Slots {
    /// The name of the directory in the data directory.
    pub const DIR: &str = "upgrade";

    /// Does not access the disk.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(Self::DIR) }
    }

    /// Returns the directory, whether or not it exists.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns whether remote upgrades have ever been enabled.
    pub fn has_state(&self) -> bool {
        self.dir.is_dir()
    }

    /// Returns the path of a binary, whether or not it exists.
    pub fn binary(&self, installed: &Installed) -> PathBuf {
        self.dir.join(&installed.sha256).join("coracle")
    }

    /// Returns the default state if there is no file.
    ///
    /// # Errors
    /// Fails if the file and its copy are unreadable or malformed.
    pub fn load(&self) -> io::Result<State> {
        match self.read(STATE_FILE).or_else(|error| self.read(COPY_FILE).map_err(|_| error)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(State::default()),
            read => read,
        }
    }

    fn read(&self, name: &str) -> io::Result<State> {
        let json = fs::read(self.dir.join(name))?;
        serde_json::from_slice(&json).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Returns the state for a role that has started outside a trial, and repairs the files. If the role runs as a
    /// `fallback`, that becomes permanent.
    pub fn open(&self, fallback: Option<&Fallback>) -> State {
        let recovered = || self.recover(&std::env::current_exe().unwrap_or_default());
        let path = self.dir.join(STATE_FILE);
        let mut state = match (self.read(STATE_FILE), self.read(COPY_FILE)) {
            (Ok(state), _) => state,
            (Err(error), Ok(copy)) => {
                repairs::record(&path, error, "restored it from its copy");
                copy
            }
            (Err(error), Err(_)) if error.kind() == io::ErrorKind::NotFound => State::default(),
            (Err(error), Err(_)) if error.kind() == io::ErrorKind::InvalidData => {
                repairs::record(&path, error, "kept the running binary");
                recovered()
            }
            (Err(error), Err(_)) => {
                // The file is left as it is until the next upgrade, because the error may be transient.
                tracing::warn!(%error, "failed to read the state of upgrades");
                return recovered();
            }
        };

        // Otherwise the launcher would have ended the trial before it started this binary.
        state.end_trial(Outcome::Failed("the trial could not be started or recorded; is the disk full?".to_owned()));
        if let Some(fallback) = fallback
            && state.go_back(fallback)
        {
            let action = format!("went back from version {}", fallback.failed.version);
            repairs::record(&self.binary(&fallback.failed), &fallback.cause, &action);
        }
        self.settle(&state);
        state
    }

    /// Records a state without a trial. The host's report does not depend on the disk, so that a full one is reported too.
    pub(crate) fn settle(&self, state: &State) {
        self.prune(&[state.current.as_ref(), state.previous.as_ref()]);
        if let Err(error) = self.save(state) {
            tracing::warn!(%error, "failed to save the state of upgrades");
        }
    }

    /// Returns the state that makes the running `executable` the current binary, for when the file is unreadable.
    fn recover(&self, executable: &Path) -> State {
        let dir = fs::canonicalize(&self.dir).unwrap_or_else(|_| self.dir.clone());
        let sha256 = executable.parent().filter(|slot| slot.parent() == Some(&dir)).and_then(Path::file_name);
        let current = sha256
            .map(|sha256| Installed { sha256: sha256.to_string_lossy().into_owned(), version: running_version() });
        State { current, ..State::default() }
    }

    /// Replaces the state durably.
    ///
    /// # Errors
    /// Fails on an I/O error, which leaves the previous state.
    pub fn save(&self, state: &State) -> io::Result<()> {
        files::create_private_dir(&self.dir)?;
        let json = serde_json::to_vec(state)?;
        files::write_private(&self.dir.join(STATE_FILE), &json)?;

        let copy = self.dir.join(COPY_FILE);
        if files::write_private(&copy, &json).is_err() {
            // The next start writes it again. Until then no copy is better than a stale one.
            let _ = fs::remove_file(copy);
        }
        Ok(())
    }

    /// Leaves a reason for the launcher to report if the trial times out.
    pub fn set_problem(&self, problem: &str) {
        // Without the file, the report only has less detail.
        let _ = fs::write(self.dir.join(PROBLEM_FILE), problem);
    }

    /// Returns the last argument of [`Self::set_problem`].
    pub fn problem(&self) -> Option<String> {
        fs::read_to_string(self.dir.join(PROBLEM_FILE)).ok()
    }

    /// Records that the trial with this ID must reach the site's hub.
    pub(crate) fn set_needs_hub(&self, id: &str) -> io::Result<()> {
        files::create_private_dir(&self.dir)?;
        files::write_private(&self.dir.join(NEEDS_HUB_FILE), id.as_bytes())
    }

    /// Whether the host reached its site's hub before `trial`.
    pub fn needs_hub(&self, trial: &Trial) -> bool {
        fs::read(self.dir.join(NEEDS_HUB_FILE)).is_ok_and(|id| id == trial.id.as_bytes())
    }

    /// Deletes all binaries and downloads except `keep`, as far as possible.
    pub(crate) fn prune(&self, keep: &[Option<&Installed>]) {
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if !keep.iter().flatten().any(|installed| entry.file_name() == *installed.sha256) {
                // This fails for the files beside the slots.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}

impl State {
    /// Records the packaged binary, which has `metadata` and `version`. If the host's package has changed since the last start, it
    /// takes over, unless it is older than the current binary: it might not read the data.
    pub fn observe_launcher(&mut self, metadata: &fs::Metadata, version: &Version) {
        let launcher = FileVersion { bytes: metadata.len(), modified: metadata.mtime() };
        let has_changed = self.launcher.replace(launcher).is_some_and(|previous| previous != launcher);
        if has_changed && self.current.as_ref().is_none_or(|current| current.version <= *version) {
            self.current = None;
            self.previous = None;
            self.end_trial(Outcome::Failed("the host's package was replaced during the upgrade".to_owned()));
        }
    }

    /// Counts a start of the trial, and returns it unless it has had too many.
    pub fn start_trial(&mut self) -> Option<Trial> {
        let trial = self.trial.as_mut()?;
        trial.starts = trial.starts.saturating_add(1);
        if trial.starts > TRIAL_STARTS_MAX {
            self.end_trial(Outcome::Failed(format!("the trial was interrupted {TRIAL_STARTS_MAX} times")));
        }
        self.trial.clone()
    }

    /// Ends the trial, if there is one. Its binary becomes the current one if it has passed.
    pub fn end_trial(&mut self, outcome: Outcome) {
        let Some(Trial { id, binary, .. }) = self.trial.take() else { return };
        if outcome == Outcome::Upgraded {
            self.previous = self.current.replace(binary);
        }
        self.last = Some(Progress { id, outcome });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 1.1.0, and has started a trial of 1.2.0 once.
    fn sample() -> State {
        serde_json::from_str(include_str!("../testdata/state-1.json")).expect("the first format is read")
    }

    fn version(state: &State) -> Option<String> {
        state.current.as_ref().map(|current| current.version.to_string())
    }

    #[test]
    fn only_a_passed_trial_changes_the_binary() {
        for (outcome, expected) in [(Outcome::Upgraded, "1.2.0"), (Outcome::Failed(String::new()), "1.1.0")] {
            let mut state = sample();
            state.end_trial(outcome.clone());

            assert_eq!(version(&state).as_deref(), Some(expected));
            assert_eq!((state.trial, state.last), (None, Some(Progress { id: "r2".to_owned(), outcome })));
        }
    }

    #[test]
    fn passed_trial_keeps_the_binary_that_it_replaces() {
        let mut state = sample();
        state.end_trial(Outcome::Upgraded);

        assert_eq!(state.previous, sample().current);
    }

    #[test]
    fn damaged_state_is_restored_from_its_copy() {
        let dir = tempfile::tempdir().expect("create directory");
        let slots = Slots::new(dir.path());
        let state = State { trial: None, ..sample() };
        slots.save(&state).expect("save state");
        let path = slots.dir().join(STATE_FILE);

        for content in [Some(""), Some("{\"current\": {"), None] {
            content.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).expect("damage file");

            assert_eq!(slots.load().expect("load state"), state);
            assert_eq!(slots.open(None), state);
            assert_eq!(slots.read(STATE_FILE).expect("read state"), state);
        }
    }

    #[test]
    fn trial_that_is_always_interrupted_fails() {
        let mut state = sample();

        assert_eq!([(); 3].map(|()| state.start_trial().is_some()), [true, true, false]);
        assert!(matches!(&state.last, Some(Progress { id, outcome: Outcome::Failed(_) }) if id == "r2"));
        assert_eq!(version(&state).as_deref(), Some("1.1.0"));
    }

    #[test]
    fn changed_package_takes_over_unless_it_is_older() {
        let package = tempfile::tempfile().and_then(|file| file.metadata()).expect("create file");

        let mut state = sample();
        state.observe_launcher(&package, &Version::new(1, 0, 5));
        assert_eq!(version(&state).as_deref(), Some("1.1.0"));
        // An unchanged package never takes over, which allows a downgrade.
        state.observe_launcher(&package, &Version::new(2, 0, 0));
        assert!(state.current.is_some() && state.trial.is_some());

        let mut state = sample();
        state.observe_launcher(&package, &Version::new(1, 1, 0));
        assert_eq!((state.current, state.trial), (None, None));
    }

    #[test]
    fn recovered_state_names_the_running_binary() {
        let dir = tempfile::tempdir().expect("create directory");
        let slots = Slots::new(dir.path());
        let running = Installed { version: running_version(), ..sample().current.unwrap() };
        let executable = slots.binary(&running);
        fs::create_dir_all(&executable).expect("create binary");

        let through_symlink = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &through_symlink).expect("create symlink");
        assert_eq!(Slots::new(&through_symlink).recover(&executable).current, Some(running));
        assert_eq!(slots.recover(Path::new("/usr/bin/coracle")), State::default());
    }

    #[test]
    fn pruning_keeps_the_state_and_the_named_binaries() {
        let dir = tempfile::tempdir().expect("create directory");
        let slots = Slots::new(dir.path());
        let state = sample();
        slots.save(&state).expect("save state");
        let binaries = [state.current.clone(), state.trial.clone().map(|trial| trial.binary)].map(Option::unwrap);
        binaries.iter().for_each(|binary| fs::create_dir_all(slots.binary(binary)).expect("create binary"));

        slots.prune(&[state.current.as_ref()]);

        assert_eq!(binaries.map(|binary| slots.binary(&binary).exists()), [true, false]);
        assert_eq!(slots.load().expect("load state"), state);
    }
}
