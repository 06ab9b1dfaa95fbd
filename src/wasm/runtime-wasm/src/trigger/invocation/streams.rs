//! Admits streams: requests whose guest keeps running after the start of its response.
//!
//! A stream is mostly idle, so it holds no concurrency permit and does not count as in flight. It still holds memory, a slot and
//! descriptors, and is admitted only while each of them leaves capacity for ordinary requests.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Callee, Invoker};
use crate::fairness::Parked;

/// Streams leave one in this many of the instances that fit into `limits.memory`.
const MEMORY_HEADROOM_DIVISOR: u64 = 8;
/// Up to this many streams of a container do not depend on the node's free memory, like its running requests.
const STREAMS_GUARANTEED: usize = 256;
/// A response that has been open for this long is not expected to end soon.
const ENDLESS_AFTER: Duration = Duration::from_secs(5);

/// The resource that a stream was rejected for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shortage {
    #[error("open streams have used up the container's memory; raise limits.memory or add replicas")]
    Memory,
    #[error("the node has no memory for another stream; add replicas on other nodes")]
    NodeMemory,
    #[error("the Pod has no instance slot for another stream; raise --wasm-max-instances")]
    Slots,
    #[error("the Pod has no file descriptor for another stream; raise LimitNOFILE (ulimit -Hn)")]
    Descriptors,
}

/// The streams of one container.
#[derive(Default)]
pub(crate) struct Streams {
    open: AtomicUsize,
    instances: AtomicUsize,
    last_begun: Mutex<Option<Instant>>,
}

impl Streams {
    pub(super) fn open(&self) -> usize {
        self.open.load(Relaxed)
    }

    /// Returns whether no stream is likely to make room for another one soon.
    pub fn are_all_endless(&self) -> bool {
        self.last_begun.lock().is_none_or(|begun| begun.elapsed() >= ENDLESS_AFTER)
    }
}

/// An admitted stream.
pub(crate) struct Stream {
    instance: Arc<StreamInstance>,
    _connection: Parked,
}

/// The resources of an instance that has streams. A WASI 0.3 instance can have several.
pub(crate) struct StreamInstance {
    invoker: Arc<Invoker>,
    _slots: Parked,
    _preopens: Parked,
}

impl Stream {
    /// `shared` belongs to the request's instance. `has_connection` means that the request has a socket to itself.
    pub fn begin(callee: &Callee, shared: &mut Weak<StreamInstance>, has_connection: bool) -> Result<Self, Shortage> {
        let Invoker { container, streams, .. } = &*callee.invoker;
        if streams.open() >= STREAMS_GUARANTEED && container.runtime.node_memory.is_low() {
            return Err(Shortage::NodeMemory);
        }

        let connection = container.descriptors().try_park(has_connection.into()).ok_or(Shortage::Descriptors)?;
        let instance = shared.upgrade().map_or_else(|| StreamInstance::admit(callee), Ok)?;
        *shared = Arc::downgrade(&instance);
        streams.open.fetch_add(1, Relaxed);
        *streams.last_begun.lock() = Some(Instant::now());
        Ok(Self { instance, _connection: connection })
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.instance.invoker.streams.open.fetch_sub(1, Relaxed);
    }
}

impl StreamInstance {
    fn admit(callee: &Callee) -> Result<Arc<Self>, Shortage> {
        let Invoker { container, streams, .. } = &*callee.invoker;
        let fitting = container.memory.instances_fitting();
        let instances_max = (fitting - fitting.div_ceil(MEMORY_HEADROOM_DIVISOR)).max(1);
        if streams.instances.load(Relaxed) as u64 >= instances_max {
            return Err(Shortage::Memory);
        }

        let slots = container.runtime.slots.try_park(&container.pod, callee.admitter.slots).ok_or(Shortage::Slots)?;
        let preopens = callee.environment.filesystem.preopen_count();
        let preopens = container.descriptors().try_park(preopens).ok_or(Shortage::Descriptors)?;
        streams.instances.fetch_add(1, Relaxed);
        Ok(Arc::new(Self { invoker: callee.invoker.clone(), _slots: slots, _preopens: preopens }))
    }
}

impl Drop for StreamInstance {
    fn drop(&mut self) {
        self.invoker.streams.instances.fetch_sub(1, Relaxed);
    }
}
