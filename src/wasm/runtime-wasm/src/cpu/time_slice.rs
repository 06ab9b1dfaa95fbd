//! The time slice that is running on this thread, which links the CPU meter to the stores' epoch callbacks.
//!
//! A fiber can resume on another thread. The functions that run on fibers are never inlined, so that no caller keeps the address
//! of the thread-local.

use std::{cell::Cell, time::Instant};

#[derive(Clone, Copy)]
enum State {
    Idle,
    Running { protected_until: Option<Instant> },
    Preempted,
}

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Idle) };
}

/// Ends the slice even if a host function panics.
struct EndOnDrop;

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        STATE.set(State::Idle);
    }
}

/// Calls `slice`, and also returns whether it was preempted. Ticks before `protected_until` do not preempt it.
pub(crate) fn run<T>(protected_until: Option<Instant>, slice: impl FnOnce() -> T) -> (T, bool) {
    STATE.set(State::Running { protected_until });
    let _end = EndOnDrop;
    let output = slice();
    (output, matches!(STATE.get(), State::Preempted))
}

#[inline(never)]
pub(crate) fn is_running() -> bool {
    !matches!(STATE.get(), State::Idle)
}

/// Handles an epoch tick, and returns whether the guest must yield.
#[inline(never)]
pub(crate) fn preempt() -> bool {
    match STATE.get() {
        State::Running { protected_until: Some(end) } if Instant::now() < end => return false,
        State::Running { .. } => STATE.set(State::Preempted),
        State::Idle | State::Preempted => {}
    }
    true
}
