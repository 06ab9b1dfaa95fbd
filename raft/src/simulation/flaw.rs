//! Flaws that the simulation must find: they prove that it can.

use std::cell::Cell;

/// A flaw that was built in on purpose. None of them is in a binary that is not a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// A commit rule that counts wrong: whoever was sent an entry counts as having it.
    CountsTheAsked,
    /// A sync that does nothing.
    LostSync,
    /// A leader that reads without asking whether it still leads.
    UncheckedRead,
    /// An old answer that is taken for that to a later batch, as openraft does when left to itself.
    MistakenAnswer,
}

impl Flaw {
    /// Those that a few seeds find. The other takes thousands, and has a scene.
    pub(super) const FREQUENT: [Self; 3] = [Self::CountsTheAsked, Self::LostSync, Self::UncheckedRead];

    pub(super) fn of_name(name: &str) -> Option<Self> {
        Self::FREQUENT.into_iter().chain([Self::MistakenAnswer]).find(|flaw| format!("{flaw:?}") == name)
    }
}

thread_local! {
    static FLAW: Cell<Option<Flaw>> = const { Cell::new(None) };
}

pub(super) fn build_in(flaw: Option<Flaw>) {
    FLAW.set(flaw);
}

/// Whether this thread's servers have the flaw.
pub(crate) fn flawed(flaw: Flaw) -> bool {
    FLAW.get() == Some(flaw)
}
