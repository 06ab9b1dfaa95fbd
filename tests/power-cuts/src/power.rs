//! Chooses the file system call at which the power is cut.

use rand::{RngExt, rngs::StdRng};

/// Counts the mutating calls and cuts the power at the chosen one.
#[derive(Debug, Default)]
pub struct Power {
    calls: u64,
    cut: Option<Cut>,
    off: bool,
}

/// A crash point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Cut {
    /// The index of the mutating call or fsync, counted from 1 since the mount.
    pub call: u64,
    /// Whether the cut happens during the call, so that its change may survive, rather than before it.
    pub within: bool,
    /// Whether only the process is killed, which loses no unsynced data.
    pub process_only: bool,
}

impl Cut {
    /// Picks one of the first `calls` calls. The distribution is log-uniform, because crashes during start-up and
    /// recovery are the most likely to expose bugs.
    pub fn random(calls: u64, random: &mut StdRng) -> Self {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        let call = (calls as f64).powf(random.random()) as u64;
        Self { call, within: random.random(), process_only: random.random_bool(0.1) }
    }
}

/// How the file system handles a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// The call succeeds.
    Done,
    /// The power is cut at this call, so it fails.
    Last {
        /// Whether the change is applied anyway.
        done: bool,
    },
    /// The power is already off.
    Refused,
    /// The call succeeds, and the process must be killed now.
    Killed,
}

impl Power {
    /// Keeps the power on until `cut`, or indefinitely.
    pub fn until(cut: Option<Cut>) -> Self {
        Self { cut, ..Self::default() }
    }

    /// Counts a mutating call or fsync and decides its outcome.
    pub fn call(&mut self) -> Call {
        if self.off {
            return Call::Refused;
        }

        self.calls += 1;
        match self.cut {
            Some(cut) if cut.call == self.calls && cut.process_only => Call::Killed,
            Some(cut) if cut.call == self.calls => {
                self.off = true;
                Call::Last { done: cut.within }
            }
            _ => Call::Done,
        }
    }

    /// Cuts the power now, between two calls.
    pub fn switch_off(&mut self) {
        self.off = true;
    }

    /// Whether the power has been cut.
    pub fn is_off(&self) -> bool {
        self.off
    }
}
