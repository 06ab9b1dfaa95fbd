//! Reports the state of one call to its pool.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Grant, InstancePool, Loaded, RequestClass, Resources,
    growth::{LONG_CALL_MIN, LoadCost},
};
use crate::cpu::Activity;

/// Accompanies an instance while it is out of the pool. Dropping it without [`Self::release`] lets the pool replace the instance.
pub(crate) struct Checkout<R: Resources> {
    pool: Arc<InstancePool<R>>,
    is_new: bool,
    is_probe: bool,
    is_runnable: bool,
    cpu: Duration,
    last_used: Option<Instant>,
    /// The instance to put back, and its size.
    released: Option<(R::Instance, u64)>,
}

impl<R: Resources> Checkout<R> {
    /// The pool has counted the call as runnable since it made `grant`.
    pub(super) fn new(pool: Arc<InstancePool<R>>, grant: &Grant<R>, class: RequestClass) -> Self {
        Self {
            pool,
            is_new: matches!(grant, Grant::New(_)),
            is_probe: class.is_probe,
            is_runnable: true,
            cpu: Duration::ZERO,
            last_used: if let Grant::Reused(loaded) = grant { loaded.last_used } else { None },
            released: None,
        }
    }

    pub fn observe(&mut self, activity: Activity) {
        if let Activity::Ran(cpu) = activity {
            self.cpu += cpu;
        }
        let is_long = || self.cpu >= LONG_CALL_MIN && self.cpu >= self.pool.state.lock().growth.long_call();
        let is_runnable = activity != Activity::Blocked && !is_long();

        if std::mem::replace(&mut self.is_runnable, is_runnable) != is_runnable {
            let mut state = self.pool.state.lock();
            state.growth.set_runnable(is_runnable);
            self.pool.wake_task(&mut state);
        }
    }

    /// Makes an instance with `bytes` of memory available to the next request.
    pub fn release(mut self, instance: R::Instance, bytes: u64) {
        self.released = Some((instance, bytes));
    }
}

impl<R: Resources> Drop for Checkout<R> {
    fn drop(&mut self) {
        let last_used = if self.is_probe { self.last_used } else { Some(Instant::now()) };
        let mut state = self.pool.state.lock();
        state.growth.end_call(self.is_runnable);

        if self.is_new {
            let cost = match self.released {
                Some((_, bytes)) => LoadCost { cpu: self.cpu, bytes },
                // The expected size may be the reason for the failure, and only a new instance can correct it.
                None => LoadCost { bytes: 0, ..state.growth.load_cost() },
            };
            state.growth.record_load(cost);
        }

        let loaded = self.released.take().map(|(instance, _)| Loaded { instance, last_used });
        let unused = loaded.and_then(|loaded| self.pool.put(&mut state, loaded));
        self.pool.wake_task(&mut state);

        drop(state);
        drop(unused);
    }
}
