//! Notifies controllers when the wall clock jumps, so that they can recompute their deadlines.

use std::sync::Arc;

use component_base::SharedClock;
use parking_lot::Mutex;

/// The callbacks to run after a clock jump.
#[derive(Clone, Default)]
pub struct ClockJumpHandlers(Arc<Mutex<Vec<Handler>>>);

type Handler = Box<dyn Fn() + Send + Sync>;

impl ClockJumpHandlers {
    /// Registers a callback.
    pub fn add(&self, handler: impl Fn() + Send + Sync + 'static) {
        self.0.lock().push(Box::new(handler));
    }

    /// Runs all callbacks after each jump of `clock`. Never returns.
    pub async fn run(self, clock: SharedClock) {
        let mut jump = clock.jump();
        loop {
            jump.await;
            jump = clock.jump();
            self.0.lock().iter().for_each(|handler| handler());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use component_base::clock::ManualClock;
    use futures::poll;
    use jiff::Timestamp;

    use super::*;

    #[tokio::test]
    async fn every_jump_runs_every_handler() {
        let (handlers, calls) = (ClockJumpHandlers::default(), Arc::new(AtomicUsize::new(0)));
        for _ in 0..2 {
            let calls = calls.clone();
            handlers.add(move || {
                calls.fetch_add(1, Ordering::Relaxed);
            });
        }

        let clock = Arc::new(ManualClock::new(Timestamp::UNIX_EPOCH));
        let mut task = Box::pin(handlers.run(clock.clone()));
        for times in 0..3 {
            assert!(poll!(&mut task).is_pending());
            assert_eq!(calls.load(Ordering::Relaxed), 2 * times);
            clock.set(Timestamp::UNIX_EPOCH);
        }
    }
}
