//! Charges the growth of an instance's linear memories, GC heap and large tables to its account and to the node.
//!
//! A denied growth traps. The guest would otherwise see a failed allocation and abort, which looks like any other trap.

use std::sync::Arc;

use async_trait::async_trait;
use wasm_capabilities::OutOfMemory;
use wasmtime::{GcHeapOutOfMemory, ResourceLimiterAsync};

use super::{Account, Footprint, GrowError};

/// The elements of a table that are not charged, which keeps the ledger out of an ordinary instantiation.
const FREE_TABLE_ELEMENTS: usize = 100_000;

/// Returns whether a denied growth has caused `error`. wasmtime replaces the limiter's error if it was the GC heap's growth.
pub(crate) fn is_out_of_memory(error: &wasmtime::Error) -> bool {
    error.is::<OutOfMemory>() || error.is::<GcHeapOutOfMemory<()>>()
}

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
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // The pool's limit is among the maximums.
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }

        let elements = desired.saturating_sub(current.max(FREE_TABLE_ELEMENTS));
        if elements > 0 {
            self.charge((elements * size_of::<usize>()) as u64).await.map_err(GrowError::into_trap)?;
        }
        Ok(true)
    }
}
