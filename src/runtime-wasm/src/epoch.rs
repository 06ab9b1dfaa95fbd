//! The thread that increments the engine's epoch, which makes running guests yield.
//!
//! The thread parks when no guest has run for a while, so an idle node has no timer.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, Thread},
    time::Duration,
};

use wasmtime::{Engine, EngineWeak};

/// The time slice of a guest.
pub(crate) const TICK: Duration = Duration::from_millis(1);
/// Unparking the thread costs more than a few needless ticks.
const IDLE_TICKS_MAX: u32 = 32;

/// A handle to the epoch thread.
#[derive(Debug, Default)]
pub(crate) struct Ticker {
    running_guests: AtomicUsize,
    parked: AtomicBool,
    thread: OnceLock<Thread>,
}

impl Ticker {
    pub fn start(engine: &Engine) -> io::Result<Arc<Self>> {
        let ticker = Arc::new(Self::default());
        let (shared, engine) = (ticker.clone(), engine.weak());
        let handle = thread::Builder::new().name("epoch-ticker".to_owned()).spawn(move || shared.run(&engine))?;
        ticker.thread.get_or_init(|| handle.thread().clone());
        Ok(ticker)
    }

    /// Keeps the epoch advancing while `guest` runs.
    pub fn keep_ticking<T>(&self, guest: impl FnOnce() -> T) -> T {
        self.running_guests.fetch_add(1, Ordering::SeqCst);
        if self.parked.load(Ordering::SeqCst)
            && self.parked.swap(false, Ordering::SeqCst)
            && let Some(thread) = self.thread.get()
        {
            thread.unpark();
        }

        let output = guest();
        self.running_guests.fetch_sub(1, Ordering::SeqCst);
        output
    }

    fn run(&self, engine: &EngineWeak) {
        let mut idle_ticks = 0;
        while engine.upgrade().inspect(Engine::increment_epoch).is_some() {
            idle_ticks = if self.running_guests.load(Ordering::SeqCst) == 0 { idle_ticks + 1 } else { 0 };
            if idle_ticks < IDLE_TICKS_MAX {
                thread::sleep(TICK);
            } else {
                idle_ticks = 0;
                self.park();
            }
        }
    }

    fn park(&self) {
        // A guest that started before this store is seen below. One that starts after it sees the flag and unparks.
        self.parked.store(true, Ordering::SeqCst);
        if self.running_guests.load(Ordering::SeqCst) == 0 {
            while self.parked.load(Ordering::SeqCst) {
                thread::park();
            }
        }
        self.parked.store(false, Ordering::SeqCst);
    }
}
