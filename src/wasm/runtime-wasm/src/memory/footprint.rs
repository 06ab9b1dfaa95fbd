//! Tracks how much of an instance's memory is untouched, and runs the instance only while the node has memory for that.
//!
//! wasmtime does not reveal where a component's memories are mapped, so the touched part is estimated from the page faults in the
//! instance's time slices. Reads and host calls inflate that count. [`NodeMemory`] caps the sum at the process's RSS.
//! A huge page would be a single fault, so this relies on the allocator's `no_thp` feature, which disables them for the process.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use nix::sys::resource::{UsageWho, getrusage};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};
use wasm_capabilities::OutOfMemory;

use super::{
    MemoryBudget, NodeMemory,
    demand::Demand,
    node::{CONTENTION_RETRY_INTERVAL, Grant},
};

/// Counting page faults takes syscalls, so all memory of an instance up to this size counts as untouched.
const SMALL_BYTES_MAX: u64 = 4 << 20;
/// An instance pauses each time that it has held claims for this long. A CPU-bound one would otherwise starve those that wait for it.
const TURN: Duration = Duration::from_millis(200);
const TURN_PAUSE: Duration = CONTENTION_RETRY_INTERVAL.saturating_mul(2);

/// One instance's part of the node's memory.
#[derive(Debug)]
pub(crate) struct Footprint {
    budget: Arc<MemoryBudget>,
    is_command: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    size: u64,
    has_started: bool,
    /// An estimate of the resident bytes, up to `size`. It stays zero while the instance is small.
    touched: u64,
    /// The thread's page faults when `touched` was last updated. It is set only during a time slice of a large instance.
    faults: Option<u64>,
    grant: Grant,
    /// When the current time slice got a claim.
    claimed_at: Option<Instant>,
    /// How long the instance has held claims since its last pause.
    turn: Duration,
}

struct Wait {
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Wait {
    fn new(since: Instant, duration: Duration) -> Self {
        Self { since, timer: Box::pin(tokio::time::sleep(duration)) }
    }
}

impl Footprint {
    /// The first time slice acquires the grant for `initial_bytes`.
    pub(super) fn new(budget: Arc<MemoryBudget>, initial_bytes: u64, is_command: bool) -> Arc<Self> {
        Arc::new(Self { budget, is_command, state: Mutex::new(State { size: initial_bytes, ..State::default() }) })
    }

    /// Drives `guest`, which must include all of the instance's code. Fails with [`OutOfMemory`] if the node has no memory for it.
    ///
    /// This belongs inside `CpuMeter::run`, so that no throttling separates a grant from its time slice.
    pub async fn run<T, F>(self: Arc<Self>, mut guest: Pin<&mut F>) -> wasmtime::Result<T>
    where
        F: Future<Output = wasmtime::Result<T>>,
    {
        let mut wait = None;

        poll_fn(|context| -> Poll<wasmtime::Result<T>> {
            ready!(self.poll_grant(0, &mut wait, context))?;
            let poll = guest.as_mut().poll(context);
            wait = self.end_slice();
            poll
        })
        .await
    }

    /// Adds `bytes` during a time slice, once the node has memory for them.
    pub(super) async fn grow(&self, bytes: u64) -> Result<(), OutOfMemory> {
        let mut wait = None;
        poll_fn(|context| self.poll_grant(bytes, &mut wait, context)).await
    }

    /// Reverts [`Self::grow`].
    pub(super) fn shrink(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.size = state.size.saturating_sub(bytes).max(state.touched);
    }

    /// Returns whether the instance by itself stays within its container's limit if it grows by `bytes`.
    pub(super) fn fits_limit(&self, bytes: u64) -> bool {
        let size = self.state.lock().size;
        size.saturating_add(bytes) <= self.budget.ledger.lock().limit()
    }

    /// Releases everything, because the instance is being dropped.
    pub(super) fn close(&self) {
        let mut state = std::mem::take(&mut *self.state.lock());
        self.node().refund(&mut state.grant);
        if state.touched > 0 {
            self.node().remove_touched(state.touched);
        }
    }

    /// Acquires a grant for the untouched bytes and `growth` more, retrying while the node allows.
    fn poll_grant(
        &self,
        growth: u64,
        wait: &mut Option<Wait>,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), OutOfMemory>> {
        loop {
            if let Some(wait) = wait {
                ready!(wait.timer.as_mut().poll(context));
            }

            let now = Instant::now();
            let mut state = self.state.lock();
            self.count_faults(&mut state);
            let size = state.size + growth;
            let untouched = size - state.touched;
            let excess = self.budget.ledger.lock().excess(growth);
            // The ledger already has the initial memory, but for the node it is growth.
            let growth = if state.has_started { growth } else { size };
            let demand = Demand { growth, untouched, size, excess, can_wait: true };

            let Err(denial) = self.node().acquire(&mut state.grant, demand, now) else {
                state.begin(size, now);
                *wait = None;
                return Poll::Ready(Ok(()));
            };

            let since = wait.as_ref().map_or(now, |wait| wait.since);
            let interval = self.node().retry_interval(demand, denial, now.duration_since(since), self.is_command);
            *wait = Some(Wait::new(since, interval.ok_or_else(|| denial.into_error(demand))?));
        }
    }

    /// Returns the pause that must precede the next time slice, if any.
    fn end_slice(&self) -> Option<Wait> {
        let mut state = self.state.lock();
        self.count_faults(&mut state);
        state.faults = None;
        self.node().end_claim(&mut state.grant);

        let claimed_at = state.claimed_at.take()?;
        state.turn += claimed_at.elapsed();
        if state.turn < TURN {
            return None;
        }
        state.turn = Duration::ZERO;
        Some(Wait::new(Instant::now(), TURN_PAUSE))
    }

    fn count_faults(&self, state: &mut State) {
        let Some(before) = state.faults else { return };
        state.faults = thread_faults();

        let pages = state.faults.map_or(0, |faults| faults.saturating_sub(before));
        let bytes = pages.saturating_mul(rustix::param::page_size() as u64).min(state.size - state.touched);
        state.touched += self.node().add_touched(bytes);
    }

    fn node(&self) -> &NodeMemory {
        &self.budget.node
    }
}

impl State {
    /// Records that the instance runs with a grant, and now has `size`.
    fn begin(&mut self, size: u64, now: Instant) {
        self.size = size;
        self.has_started = true;
        if self.faults.is_none() && size > SMALL_BYTES_MAX {
            self.faults = thread_faults();
        }
        if self.grant.is_claim() {
            self.claimed_at.get_or_insert(now);
        }
    }
}

fn thread_faults() -> Option<u64> {
    u64::try_from(getrusage(UsageWho::RUSAGE_THREAD).ok()?.minor_page_faults()).ok()
}
