//! Bounds the sockets of a container, because all guests share the runtime's file descriptors.

use std::{io, sync::Arc};

use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::memory::{MemoryBudget, Reservation};

/// Maximum open sockets per container: those of `wasi:sockets`, outgoing HTTP connections and DNS queries.
const SOCKETS_MAX: usize = 4096;
/// The charge against `limits.memory` for each socket.
const SOCKET_BYTES: usize = 16 << 10;

pub(super) struct SocketLimit {
    available: Arc<Semaphore>,
    budget: Arc<MemoryBudget>,
}

/// Must be held for as long as one socket is open.
pub(super) struct SocketPermit {
    _slot: OwnedSemaphorePermit,
    _memory: Reservation,
}

impl SocketLimit {
    pub fn new(budget: Arc<MemoryBudget>) -> Self {
        Self { available: Arc::new(Semaphore::new(SOCKETS_MAX)), budget }
    }

    /// Fails with `EMFILE` at [`SOCKETS_MAX`], and with `ENOMEM` at the container's memory limit.
    pub fn acquire(&self) -> io::Result<SocketPermit> {
        let slot = self.available.clone().try_acquire_owned().map_err(|_| Errno::MFILE)?;
        let memory = self.budget.reserve(SOCKET_BYTES).map_err(|_| Errno::NOMEM)?;
        Ok(SocketPermit { _slot: slot, _memory: memory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_bounded_without_a_memory_limit() {
        let budget = MemoryBudget::new(None);
        let limit = SocketLimit::new(budget.clone());
        let mut permits: Vec<_> = (0..SOCKETS_MAX).map(|_| limit.acquire().expect("a permit")).collect();

        assert_eq!(limit.acquire().err().and_then(|error| Errno::from_io_error(&error)), Some(Errno::MFILE));
        assert_eq!(budget.used(), (SOCKETS_MAX * SOCKET_BYTES) as u64);

        permits.clear();
        assert_eq!(budget.used(), 0);
        assert!(limit.acquire().is_ok());
    }
}
