//! Applies a container's CPU share and quota to host code on a blocking thread, such as SQLite.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use wasm_capabilities::ThreadMeter;

use super::{epoch::TICK, slice_clock::thread_time};
use crate::{container::environment::ContainerResources, fairness::Ticket};

/// How often a throttled thread checks for cancellation.
const CANCELLATION_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct BlockingMeter {
    container: Arc<ContainerResources>,
    slice_start: Instant,
    /// The thread's CPU clock at the last charge.
    charged: Duration,
    ticket: Option<Ticket>,
}

impl BlockingMeter {
    pub fn start(container: Arc<ContainerResources>) -> Self {
        Self { container, slice_start: Instant::now(), charged: thread_time(), ticket: None }
    }

    fn charge(&mut self) {
        let now = thread_time();
        self.container.cpu.charge(now.saturating_sub(self.charged));
        self.charged = now;
    }
}

impl ThreadMeter for BlockingMeter {
    fn checkpoint(&mut self, is_cancelled: &dyn Fn() -> bool) {
        if self.slice_start.elapsed() < TICK {
            return;
        }

        self.charge();
        while let Some(time) = self.container.cpu.throttle_time() {
            self.ticket = None;
            if is_cancelled() {
                return;
            }
            thread::sleep(time.min(CANCELLATION_INTERVAL));
        }

        self.ticket = self.container.cpu.requeue(TICK);
        if let Some(ticket) = &mut self.ticket {
            ticket.wait_for_turn();
        }
        self.slice_start = Instant::now();
    }
}

impl Drop for BlockingMeter {
    fn drop(&mut self) {
        self.charge();
    }
}
