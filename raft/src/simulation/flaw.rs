//! Deliberately injected bugs, which prove that the simulation can detect them.

use std::cell::Cell;

/// An injected bug. These are compiled only into test binaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// An incorrect commit rule: a follower counts as having an entry as soon as it was sent.
    AckOnSend,
    /// A sync that does nothing.
    LostSync,
    /// The leader serves reads without confirming its leadership.
    UncheckedRead,
}

impl Flaw {
    pub(super) const ALL: [Self; 3] = [Self::AckOnSend, Self::LostSync, Self::UncheckedRead];

    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|flaw| format!("{flaw:?}") == name)
    }
}

thread_local! {
    static FLAW: Cell<Option<Flaw>> = const { Cell::new(None) };
}

pub(super) fn inject(flaw: Option<Flaw>) {
    FLAW.set(flaw);
}

/// Whether `flaw` is injected into this thread's servers.
pub(crate) fn flawed(flaw: Flaw) -> bool {
    FLAW.get() == Some(flaw)
}
