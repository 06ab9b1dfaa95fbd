//! Bounds the sockets of a container, because all guests share the runtime's file descriptors.

use std::{io, sync::Arc};

use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    fairness::{Demand, Permit, PodDescriptors},
    memory::{MemoryBudget, Reservation},
};

/// Maximum open sockets per container: those of `wasi:sockets`, outgoing HTTP connections and DNS queries.
const SOCKETS_MAX: usize = 4096;
/// The charge against `limits.memory` for each socket.
const SOCKET_BYTES: usize = 16 << 10;

pub(super) struct SocketLimit {
    available: Arc<Semaphore>,
    budget: Arc<MemoryBudget>,
    descriptors: PodDescriptors,
}

/// Must be held for as long as one socket is open.
pub(super) struct SocketPermit {
    _slot: OwnedSemaphorePermit,
    _descriptor: Permit,
    _memory: Reservation,
}

impl SocketLimit {
    pub fn new(budget: Arc<MemoryBudget>, descriptors: PodDescriptors) -> Self {
        Self { available: Arc::new(Semaphore::new(SOCKETS_MAX)), budget, descriptors }
    }

    /// Fails with `EMFILE` at [`SOCKETS_MAX`] or the Pod's share of descriptors, and with `ENOMEM` at the container's memory limit.
    pub fn acquire(&self) -> io::Result<SocketPermit> {
        let slot = self.available.clone().try_acquire_owned().map_err(|_| Errno::MFILE)?;
        let descriptor = self.descriptors.acquire(Demand::Continuation, 1)?;
        let memory = self.budget.reserve(SOCKET_BYTES).map_err(|_| Errno::NOMEM)?;
        Ok(SocketPermit { _slot: slot, _descriptor: descriptor, _memory: memory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_count_against_the_descriptors_of_the_pod() {
        let limit = SocketLimit::new(MemoryBudget::with_limit(None), PodDescriptors::with_capacity(1));

        let _permit = limit.acquire().expect("a permit");

        assert_eq!(limit.acquire().err().and_then(|error| Errno::from_io_error(&error)), Some(Errno::MFILE));
    }

    #[test]
    fn sockets_are_bounded_without_a_memory_limit() {
        let budget = MemoryBudget::with_limit(None);
        let limit = SocketLimit::new(budget.clone(), PodDescriptors::with_capacity(u32::MAX));
        let mut permits: Vec<_> = (0..SOCKETS_MAX).map(|_| limit.acquire().expect("a permit")).collect();

        assert_eq!(limit.acquire().err().and_then(|error| Errno::from_io_error(&error)), Some(Errno::MFILE));
        assert_eq!(budget.used(), (SOCKETS_MAX * SOCKET_BYTES) as u64);

        permits.clear();
        assert_eq!(budget.used(), 0);
        assert!(limit.acquire().is_ok());
    }
}
