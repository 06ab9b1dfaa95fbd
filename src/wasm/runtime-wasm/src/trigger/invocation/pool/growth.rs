//! Decides when a pool with waiters gets another instance.
//!
//! Beyond one per core, an instance helps only if the others leave a core free because they wait for I/O. Every call waits for a
//! moment, if only to write its response, so that must be so for a fifth of the time. All other time builds up a debt, which such
//! waits pay off four times as fast.

use std::time::Duration;

use tokio::time::Instant;

const DEBT_DIVISOR: u32 = 4;
/// The longest time that a core stays free before the pool grows.
const DEBT_MAX: Duration = Duration::from_millis(4);
/// A smaller debt counts as paid. Timers have this resolution, and would miss a core that is free often but briefly.
const DEBT_MIN: Duration = Duration::from_millis(1);

/// The bounds of [`Growth::long_call`].
pub(super) const LONG_CALL_MIN: Duration = Duration::from_millis(50);
const LONG_CALL_MAX: Duration = Duration::from_secs(2);
/// The assumed cost of loading an app that has not finished a call yet.
const UNKNOWN_COST: LoadCost = LoadCost { cpu: Duration::from_millis(500), bytes: 0 };

/// The CPU time of an instance's first call, and its size afterwards.
#[derive(Clone, Copy)]
pub(super) struct LoadCost {
    pub cpu: Duration,
    pub bytes: u64,
}

pub(super) struct Growth {
    cores: usize,
    calls: usize,
    /// The calls that compute or wait for a core, without the long ones.
    runnable: usize,
    debt: Duration,
    debt_updated_at: Instant,
    /// The latest two, so that one unusual request does not count as the app's cost.
    loads: [LoadCost; 2],
}

impl Growth {
    pub fn new() -> Self {
        Self {
            cores: 1,
            calls: 0,
            runnable: 0,
            debt: DEBT_MAX,
            debt_updated_at: Instant::now(),
            loads: [UNKNOWN_COST; 2],
        }
    }

    pub fn set_cores(&mut self, cores: usize) {
        self.update_debt();
        self.cores = cores;
    }

    /// Adds a runnable call.
    pub fn begin_call(&mut self) {
        self.update_debt();
        self.calls += 1;
        self.runnable += 1;
    }

    pub fn end_call(&mut self, was_runnable: bool) {
        self.update_debt();
        self.calls -= 1;
        self.runnable -= usize::from(was_runnable);
    }

    /// Records that one call has changed its state.
    pub fn set_runnable(&mut self, is_runnable: bool) {
        self.update_debt();
        self.runnable = if is_runnable { self.runnable + 1 } else { self.runnable - 1 };
    }

    pub fn has_free_core(&self) -> bool {
        self.runnable < self.cores
    }

    /// Returns the time until the pool may grow, or `None` if no core is free.
    pub fn delay(&mut self) -> Option<Duration> {
        self.update_debt();
        let delay = if self.calls < self.cores { Duration::ZERO } else { self.debt.saturating_sub(DEBT_MIN) };
        self.has_free_core().then_some(delay)
    }

    pub fn record_load(&mut self, cost: LoadCost) {
        self.loads = [self.loads[1], cost];
    }

    pub fn load_cost(&self) -> LoadCost {
        let [earlier, later] = self.loads;
        LoadCost { cpu: earlier.cpu.min(later.cpu), bytes: earlier.bytes.min(later.bytes) }
    }

    /// Returns the CPU time after which a call no longer counts as runnable. Waiting for it would then cost more than a new instance,
    /// and a few endless loops would starve the whole queue.
    pub fn long_call(&self) -> Duration {
        (2 * self.load_cost().cpu).clamp(LONG_CALL_MIN, LONG_CALL_MAX)
    }

    fn update_debt(&mut self) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.debt_updated_at, now);
        self.debt = if self.calls >= self.cores && self.has_free_core() {
            self.debt.saturating_sub(elapsed)
        } else {
            (self.debt + elapsed / DEBT_DIVISOR).min(DEBT_MAX)
        };
    }
}
