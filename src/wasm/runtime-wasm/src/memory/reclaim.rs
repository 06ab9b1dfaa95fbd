//! Frees memory for containers within their request, and for small instances, by killing large instances of other containers.
//!
//! Unused requests are not set aside, because idle Pods would then strand most of the node. Instead, a demand that is entitled to memory
//! signals all processes for as long as it waits. Each kills only its own instances.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use wasm_capabilities::OutOfMemory;

use super::{Footprint, NodeMemory, node::SHORTAGE_RETRY_INTERVAL};

/// An instance is not killed for less.
const VICTIM_BYTES_MIN: u64 = 4 << 20;
/// A process waits this much longer for a victim of half the size, so the largest on the node is usually killed first.
const DELAY_STEP: Duration = Duration::from_millis(50);
/// A shortage is over if it is not signalled again within this time.
const SIGNAL_TIMEOUT: Duration = SHORTAGE_RETRY_INTERVAL.saturating_mul(3);

/// The large instances of this process that are running a command or a request, by the address of their footprint.
#[derive(Debug, Default)]
pub(super) struct Candidates(Mutex<BTreeMap<usize, Candidate>>);

#[derive(Debug)]
struct Candidate {
    footprint: Arc<Footprint>,
    kill: oneshot::Sender<OutOfMemory>,
}

/// Keeps an instance among the [`Candidates`].
pub(super) struct Registration<'a> {
    candidates: &'a Candidates,
    key: usize,
    killed: oneshot::Receiver<OutOfMemory>,
}

impl Candidates {
    pub fn register(&self, footprint: &Arc<Footprint>) -> Registration<'_> {
        let key = Arc::as_ptr(footprint).addr();
        let (kill, killed) = oneshot::channel();
        self.0.lock().insert(key, Candidate { footprint: footprint.clone(), kill });
        Registration { candidates: self, key, killed }
    }

    /// Kills one instance at a time while a shortage lasts. It never returns.
    pub async fn kill_during_shortages(&self, node: &NodeMemory) {
        loop {
            node.contended().await;
            let Some((_, bytes)) = self.largest() else { continue };

            // Meanwhile, idle instances and earlier victims release their memory.
            sleep(DELAY_STEP * ((node.capacity() / bytes).max(1).ilog2() + 1)).await;
            if timeout(SIGNAL_TIMEOUT, node.contended()).await.is_ok() {
                self.kill_largest();
            }
        }
    }

    /// Returns the key of the instance that holds the most memory beyond its container's request, and those bytes.
    fn largest(&self) -> Option<(usize, u64)> {
        let candidates = self.0.lock();
        let sizes = candidates.iter().map(|(key, candidate)| (*key, candidate.footprint.reclaimable_bytes()));
        sizes.filter(|(_, bytes)| *bytes >= VICTIM_BYTES_MIN).max_by_key(|(_, bytes)| *bytes)
    }

    fn kill_largest(&self) {
        let Some((key, excess)) = self.largest() else { return };
        let Some(victim) = self.0.lock().remove(&key) else { return };
        // The instance may have finished meanwhile.
        let _ = victim.kill.send(OutOfMemory::Reclaimed { excess });
    }
}

impl Registration<'_> {
    /// Resolves when the instance must be killed. It must not be polled again then.
    pub fn poll_killed(&mut self, context: &mut Context<'_>) -> Poll<OutOfMemory> {
        Pin::new(&mut self.killed).poll(context).map(|error| error.unwrap_or(OutOfMemory::Reclaimed { excess: 0 }))
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.candidates.0.lock().remove(&self.key);
    }
}
