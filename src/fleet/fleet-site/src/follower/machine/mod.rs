//! The state machine that brings one channel to its target. It does no I/O and reads no clock.
//!
//! ```text
//!   Download ─► Store (pending) ─► Apply ─► Retain ─► Store (applied)
//!      │                             └─► Restore ─► Store (failure)
//!      └─► Install (a release of Coracle) ─► Retain, or Store (failure)
//!   Remove ─► Store (removed)
//! ```
//!
//! A pass starts with [`Machine::start`], and continues while [`Machine::handle`] returns a step. Only the [`Record`] survives a restart.
//!
//! A new target interrupts `Download`, `Install` and `Wait`. Once it is downloaded, it also fails an `Apply` whose workloads are not
//! healthy yet. It interrupts no other action, so the site always ends on one whole version.

#[cfg(test)]
mod tests;

use std::time::Duration;

use fleet::{ChannelState, Removal, artifact};
use jiff::Timestamp;
use manifest_file::Manifest;
use serde_json::Value;

use crate::{
    abbreviate,
    records::{Failure, Record, Version},
    targets::Target,
};

/// The delays before a version that did not become healthy is tried again. The cause may have been the site's own.
const ATTEMPT_DELAYS: [Duration; 2] = [Duration::from_secs(120), Duration::from_secs(1800)];

const OLDER_MESSAGE: &str = "this site has a later version of the tag, as after a restore of the hub; publish again";

/// The next action, and the status to report before it.
#[derive(Debug)]
pub struct Step {
    /// `None` leaves the report as it is.
    pub status: Option<Status>,
    pub action: Action,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Status {
    /// The version to which `state` applies.
    pub digest: Option<String>,
    pub state: ChannelState,
    pub message: String,
}

#[derive(Debug)]
pub enum Action {
    /// Stops an upgrade that the channel has requested.
    CancelUpgrade,
    /// Copies a version into the site's registry, unless it is older than `oldest`.
    Download { digest: String, architectures: Vec<String>, oldest: Option<Timestamp> },
    /// Upgrades the site to the release of Coracle that `release` names.
    Install { version: Version, release: Value },
    /// Rolls out a version from the site's registry.
    Apply { version: Version, previous: Option<Version> },
    /// Replaces the objects of a failed version with those of the previous one.
    Restore { previous: Vec<Manifest>, failure: Failure },
    /// Deletes the channel's objects. `digest` is that of its last version.
    Remove { digest: Option<String>, removal: Removal },
    /// Keeps a version in the site's registry.
    Retain(Version),
    /// Writes the channel's record.
    Store(Record),
    /// Waits for a new target, or for the timer.
    Wait(Option<Timer>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timer {
    /// The exponential backoff after this many consecutive errors.
    Backoff(u32),
    /// The delay before a failed version is tried again.
    Attempt(Duration),
}

/// The result of an [`Action`].
#[derive(Debug)]
pub enum Event {
    TargetChanged,
    Elapsed(Timer),
    UpgradeCancelled,
    Downloaded {
        digest: String,
        created: Timestamp,
        objects: Vec<Manifest>,
    },
    DownloadFailed(DownloadFault, String),
    /// `Apply` or `Install` has succeeded.
    Applied(Version),
    /// `Apply` or `Install` has failed. `previous` is empty if there is nothing to restore.
    Failed {
        version: Version,
        message: String,
        previous: Vec<Manifest>,
    },
    Restored(Failure),
    RestoreFailed(Failure, String),
    Removed {
        digest: Option<String>,
        id: String,
        note: String,
    },
    RemovalFailed(String),
    Retained(Version),
    Stored(Box<Record>),
    /// `CancelUpgrade` or `Store` has failed.
    ApiFailed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownloadFault {
    /// The version is unreadable, untrusted or too old.
    Rejected,
    /// The link or the power has failed.
    Transient,
    /// An operator may have to act, as on a full disk.
    Persistent,
}

pub struct Machine {
    /// As it is stored.
    record: Record,
    /// The target of the current pass. `None` if the hub has not been reached, or no longer assigns the channel.
    target: Option<Target>,
    /// The consecutive errors of downloads and of the API.
    errors: u32,
    /// Whether the delay after the last failed attempt has passed.
    is_attempt_due: bool,
    /// Names the data that the last removal has kept.
    removal_note: String,
}

impl Machine {
    pub fn new(record: Record) -> Self {
        Self { record, target: None, errors: 0, is_attempt_due: false, removal_note: String::new() }
    }

    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Starts a pass towards the latest target.
    pub fn start(&mut self, target: Option<Target>) -> Step {
        self.target = target;

        // The cluster may have objects of two versions, so this comes before any target or hold, and needs no hub.
        if let Some(version) = self.record.pending.clone() {
            let status = Status::new(Some(&version.digest), ChannelState::Applying, "");
            return Action::Apply { version, previous: self.record.applied.clone() }.reporting(status);
        }
        // An upgrade has its own controller, which would continue during a hold.
        if self.target.as_ref().is_some_and(|target| target.hold.is_some()) {
            return Action::CancelUpgrade.into();
        }
        self.pursue_target()
    }

    /// Takes the result of the last action. Returns `None` at the end of the pass.
    pub fn handle(&mut self, event: Event) -> Option<Step> {
        match event {
            // A fix must not wait for the backoff of the version that it replaces.
            Event::TargetChanged => {
                self.errors = 0;
                None
            }
            // The attempt stays due until it has a result, so an error of its download does not repeat the long delay.
            Event::Elapsed(timer) => {
                self.is_attempt_due |= matches!(timer, Timer::Attempt(_));
                None
            }
            Event::UpgradeCancelled => Some(self.pursue_target()),
            Event::Downloaded { digest, created, objects } => self.after_download(digest, created, objects),
            Event::DownloadFailed(fault, message) => Some(self.after_download_fault(fault, &message)),
            // The next version can only be undone if the registry still has this one.
            Event::Applied(version) => Some(Action::Retain(version).into()),
            Event::Retained(version) => {
                // An apply includes the grants. A version that has only gained an architecture was not applied.
                let has_image_grants = self.record.has_image_grants || self.record.pending.is_some();
                let removals = self.record.removals.clone();
                let record = Record { applied: Some(version), has_image_grants, removals, ..Record::default() };
                Some(Action::Store(record).into())
            }
            Event::Failed { version, message, previous } => {
                let failure = self.count_failure(version, message);
                if previous.is_empty() {
                    // A channel's first version stays, so that its Pods can be examined.
                    Some(self.store_failure(failure))
                } else {
                    // The version stays pending until it is undone, in case the power fails first.
                    Some(Action::Restore { previous, failure }.into())
                }
            }
            Event::Restored(failure) => Some(self.store_failure(failure)),
            // A version that stayed pending would block the later one that repairs the site.
            Event::RestoreFailed(mut failure, cause) => {
                failure.message = format!("{}; then failed to restore the previous version: {cause}", failure.message);
                Some(self.store_failure(failure))
            }
            Event::Removed { digest, id, note } => {
                self.removal_note = note;
                let removals = self.record.removals.iter().cloned().chain([id]).collect();
                Some(Action::Store(Record { removals, removed: digest, ..Record::default() }).into())
            }
            Event::RemovalFailed(message) => {
                Some(self.back_off().reporting(Status::new(None, ChannelState::Failed, &message)))
            }
            Event::Stored(record) => {
                // Without a pending version, the record has the result of an attempt.
                if record.pending.is_none() {
                    self.errors = 0;
                    self.is_attempt_due = false;
                }
                self.record = *record;
                None
            }
            // The record is unchanged, so the next pass repeats this one. Every action can be repeated.
            Event::ApiFailed => Some(self.back_off().into()),
        }
    }

    fn pursue_target(&self) -> Step {
        let wait = |digest, state, message| Action::Wait(None).reporting(Status::new(digest, state, message));
        // The site keeps the objects of a channel that it no longer follows.
        let Some(target) = &self.target else { return wait(None, ChannelState::Empty, "") };
        if let Some(removal) = &target.removal {
            return self.remove(removal, target.hold);
        }
        let Some(digest) = target.digest.as_deref() else {
            return wait(None, ChannelState::Empty, "the hub has no version of this channel");
        };

        if let Some(applied) = self.record.applied.as_ref().filter(|applied| target.is_met_by(applied)) {
            // A new node needs the images for its architecture, even during a hold.
            let has_images = target.architectures.iter().all(|it| applied.architectures.contains(it));
            return match target.hold {
                _ if !has_images => self.download(target, digest),
                Some(reason) if !target.has_inputs(applied.inputs.as_ref()) => {
                    wait(Some(digest), ChannelState::Held, reason)
                }
                _ => wait(Some(digest), ChannelState::Current, &applied.note),
            };
        }
        if let Some(reason) = target.hold {
            return wait(Some(digest), ChannelState::Held, reason);
        }
        if self.record.applied.as_ref().is_some_and(|applied| target.precedes(applied)) {
            return wait(Some(digest), ChannelState::Failed, OLDER_MESSAGE);
        }
        // Each attempt disturbs the version that serves, so there are few. `coracle site resume` and new values start a new series.
        if let Some(failure) = self.failure_of(digest, &target.retry).filter(|it| target.has_inputs(it.inputs.as_ref()))
        {
            let delay = ATTEMPT_DELAYS.get(failure.attempts.saturating_sub(1) as usize).copied();
            if delay.is_none() || !self.is_attempt_due {
                let status = Status::new(Some(digest), ChannelState::Failed, &failure.message);
                return Action::Wait(delay.map(Timer::Attempt)).reporting(status);
            }
        }
        self.download(target, digest)
    }

    fn remove(&self, removal: &Removal, hold: Option<&str>) -> Step {
        let Record { applied, failure, removed, removals, .. } = &self.record;
        if removals.contains(&removal.id) {
            return Action::Wait(None).reporting(Status::new(None, ChannelState::Empty, &self.removal_note));
        }
        if let Some(reason) = hold {
            return Action::Wait(None).reporting(Status::new(None, ChannelState::Held, reason));
        }

        // A first version stays also if it has failed.
        let last = applied.as_ref().map(|it| &it.digest).or(failure.as_ref().map(|it| &it.digest)).or(removed.as_ref());
        let status = (self.errors == 0).then(|| Status::new(None, ChannelState::Applying, "removing"));
        Step { status, action: Action::Remove { digest: last.cloned(), removal: removal.clone() } }
    }

    fn download(&self, target: &Target, digest: &str) -> Step {
        let action = Action::Download {
            digest: digest.to_owned(),
            architectures: target.architectures.clone(),
            oldest: self.record.applied.as_ref().map(|applied| applied.created),
        };
        // During retries, the report keeps the last error.
        let status = (self.errors == 0).then(|| Status::new(Some(digest), ChannelState::Downloading, ""));
        Step { status, action }
    }

    fn after_download(&self, digest: String, created: Timestamp, objects: Vec<Manifest>) -> Option<Step> {
        let target = self.target.as_ref()?;
        let applied = self.record.applied.as_ref();
        let version = Version {
            digest,
            created,
            architectures: target.architectures.clone(),
            retry: target.retry.clone(),
            order: target.order.clone(),
            inputs: target.inputs.clone(),
            note: String::new(),
        };
        let release = match objects.as_slice() {
            [only] if artifact::is_release(&only.object) => Some(only.object.clone()),
            _ => None,
        };

        // Only images were missing. An apply would undo edits on site.
        if let Some(applied) = applied.filter(|applied| target.is_met_by(applied)) {
            return Some(Action::Retain(Version { architectures: version.architectures, ..applied.clone() }).into());
        }

        let action = match release {
            // `coracle site resume` does not repeat an upgrade that has succeeded.
            Some(_) if applied.is_some_and(|applied| applied.digest == version.digest) => Action::Retain(version),
            // An upgrade may wait days for its maintenance window, so it is never pending. It has a record of its own.
            Some(release) => {
                let status = Status::new(Some(&version.digest), ChannelState::Applying, "");
                return Some(Action::Install { version, release }.reporting(status));
            }
            // The record precedes the first change, so that the site finishes the apply after a power cut.
            None => Action::Store(Record { pending: Some(version), ..self.record.clone() }),
        };
        Some(action.into())
    }

    fn after_download_fault(&mut self, fault: DownloadFault, message: &str) -> Step {
        let (state, action) = match fault {
            // A digest always has the same content, so a retry would be rejected too.
            DownloadFault::Rejected => (ChannelState::Failed, Action::Wait(None)),
            // `Failed` would stop a publisher who waits for the site.
            DownloadFault::Transient => (ChannelState::Downloading, self.back_off()),
            DownloadFault::Persistent => (ChannelState::Failed, self.back_off()),
        };
        let digest = self.target.as_ref().and_then(|target| target.digest.as_deref());
        action.reporting(Status::new(digest, state, message))
    }

    fn failure_of(&self, digest: &str, retry: &str) -> Option<&Failure> {
        self.record.failure.as_ref().filter(|failure| failure.digest == digest && failure.retry == retry)
    }

    fn count_failure(&self, version: Version, message: String) -> Failure {
        let Version { digest, retry, inputs, .. } = version;
        let earlier = self.failure_of(&digest, &retry).filter(|failure| failure.inputs == inputs);
        Failure {
            attempts: earlier.map_or(0, |failure| failure.attempts).saturating_add(1),
            digest,
            retry,
            message,
            inputs,
        }
    }

    fn store_failure(&self, failure: Failure) -> Step {
        let failure = Failure { message: abbreviate(&failure.message), ..failure };
        Action::Store(Record { pending: None, failure: Some(failure), ..self.record.clone() }).into()
    }

    fn back_off(&mut self) -> Action {
        self.errors = self.errors.saturating_add(1);
        Action::Wait(Some(Timer::Backoff(self.errors)))
    }
}

impl Status {
    pub fn new(digest: Option<&str>, state: ChannelState, message: &str) -> Self {
        Self { digest: digest.map(str::to_owned), state, message: abbreviate(message) }
    }
}

impl Action {
    fn reporting(self, status: Status) -> Step {
        Step { status: Some(status), action: self }
    }
}

impl From<Action> for Step {
    fn from(action: Action) -> Self {
        Self { status: None, action }
    }
}
