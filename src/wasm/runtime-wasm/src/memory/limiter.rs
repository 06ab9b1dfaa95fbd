//! Charges the growth of an instance's linear memories and GC heap to its account and to the node.
//!
//! A denied growth traps. The guest would otherwise see a failed allocation and abort, which looks like any other trap.

use std::sync::Arc;

use async_trait::async_trait;
use wasm_capabilities::OutOfMemory;
use wasmtime::ResourceLimiterAsync;

use super::{Account, Footprint, GrowError};

/// The resource limiter of one store.
#[derive(Debug)]
pub(crate) struct Limiter {
    account: Account,
    footprint: Arc<Footprint>,
    /// Bytes that are charged but not allocated yet.
    prepaid: u64,
    allocated: u64,
    limit: InstanceLimit,
}

/// The maximum size of a linear memory, and the error for exceeding it.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum InstanceLimit {
    #[error("out of memory: this node limits a WebAssembly instance to {}Mi (--wasm-max-memory)", .0 >> 20)]
    Slot(u64),
    #[error("out of memory: SPIN_MAX_INSTANCE_MEMORY limits an instance to {0} bytes")]
    Spin(u64),
}

impl Limiter {
    /// Charges `initial_bytes` up front, so that an instance waits for memory before it occupies a slot of the pool.
    pub async fn admit(account: Account, initial_bytes: u64, limit: InstanceLimit) -> Result<Self, GrowError> {
        account.grow(initial_bytes).await?;
        let footprint = Footprint::new(account.budget.clone(), initial_bytes, account.is_command);
        Ok(Self { account, footprint, prepaid: initial_bytes, allocated: 0, limit })
    }

    /// All of the instance's code must run in [`Footprint::run`].
    pub fn footprint(&self) -> Arc<Footprint> {
        self.footprint.clone()
    }

    /// Returns the size of the instance's linear memories and GC heap.
    pub fn allocated(&self) -> u64 {
        self.allocated
    }

    async fn charge(&self, bytes: u64) -> Result<(), GrowError> {
        // The ledger rejects this growth, so it must not wait for the node.
        if !self.footprint.fits_limit(bytes) {
            return self.account.grow(bytes).await;
        }

        self.footprint.grow(bytes).await?;
        let result = self.account.grow(bytes).await;
        if result.is_err() {
            self.footprint.shrink(bytes);
        }
        result
    }
}

impl Drop for Limiter {
    fn drop(&mut self) {
        self.footprint.close();
    }
}

#[async_trait]
impl ResourceLimiterAsync for Limiter {
    async fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // The module declared this maximum, so it expects `memory.grow` to fail.
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }

        let bytes = desired.saturating_sub(current) as u64;
        let (InstanceLimit::Slot(limit) | InstanceLimit::Spin(limit)) = self.limit;
        if desired as u64 > limit {
            let out_of_memory = OutOfMemory::Limit { used: current as u64, requested: bytes, limit };
            return Err(wasmtime::Error::new(self.limit).context(out_of_memory));
        }

        if bytes > self.prepaid {
            self.charge(bytes - self.prepaid).await.map_err(GrowError::into_trap)?;
        }
        self.prepaid = self.prepaid.saturating_sub(bytes);
        self.allocated += bytes;
        Ok(true)
    }

    async fn table_growing(
        &mut self,
        _current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // The pool bounds a table at less than 1 MiB.
        Ok(maximum.is_none_or(|maximum| desired <= maximum))
    }
}
