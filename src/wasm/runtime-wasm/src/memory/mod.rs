//! Enforces `limits.memory` across all instances of a container and the host resources that they hold, and the node's budget across
//! all containers.
//!
//! Each instance has an [`Account`]. A command that exceeds the limit traps with [`OutOfMemory`] at once. The instances
//! of HTTP requests wait for each other instead, by the rules in [`ledger`].
//!
//! Each instance also has a [`Footprint`], which gets grants from [`node`]. [`demand`] sets the memory that it must leave
//! to others. Only the instance that needs memory waits or fails, and none is killed for another container.

mod demand;
mod footprint;
pub(crate) mod host_resources;
mod ledger;
mod limiter;
mod node;
mod peers;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use wasm_capabilities::OutOfMemory;

use self::{
    demand::Demand,
    footprint::Footprint,
    ledger::{AccountId, Ledger},
    node::Grant,
};
pub(crate) use self::{
    ledger::{Evictable, GrowError, Policy},
    limiter::{InstanceLimit, Limiter, is_out_of_memory},
    node::NodeMemory,
};
use crate::Limits;

/// How long an instance waits for memory that others hold.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a running instance waits without any progress before the ledger treats that as a stall.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The memory of one container.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    node: Arc<NodeMemory>,
    ledger: Mutex<Ledger>,
    has_waiters: watch::Sender<bool>,
}

impl MemoryBudget {
    pub fn new(node: Arc<NodeMemory>, limits: Limits) -> Arc<Self> {
        let budget = Arc::new(Self { node, ledger: Mutex::default(), has_waiters: watch::Sender::new(false) });
        budget.set_limits(limits);
        budget
    }

    /// Changes the request and the limit. Memory that is in use stays in use.
    pub fn set_limits(&self, limits: Limits) {
        let request = demand::request_bytes(&limits, self.node.capacity());
        self.update(|ledger| ledger.set_limits(request, limits.memory_bytes));
    }

    pub fn has_limit(&self) -> bool {
        self.ledger.lock().limit() < u64::MAX
    }

    /// Returns the bytes in use.
    pub fn used(&self) -> u64 {
        self.ledger.lock().used()
    }

    /// Returns the most bytes that were in use at once.
    pub fn peak(&self) -> u64 {
        self.ledger.lock().peak()
    }

    /// Returns the number of live instances.
    pub fn instances(&self) -> usize {
        self.ledger.lock().instances()
    }

    /// Returns how many requests of the live instances' average size can run at once.
    pub fn instances_fitting(&self) -> u64 {
        self.ledger.lock().instances_fitting()
    }

    /// Returns the bytes that all instances except the largest share.
    pub fn shared_limit(&self) -> u64 {
        self.ledger.lock().limit() / 2
    }

    /// Returns the number of instances that wait for memory.
    pub fn waiters(&self) -> usize {
        self.ledger.lock().waiters()
    }

    /// Charges host memory until the reservation is dropped.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Reservation, OutOfMemory> {
        let mut reservation = Reservation { budget: self.clone(), bytes: 0 };
        reservation.resize(bytes)?;
        Ok(reservation)
    }

    /// Returns how many more bytes the container's connections may take.
    pub fn connection_room(&self) -> u64 {
        self.ledger.lock().connection_room()
    }

    /// Changes the charge for the buffers of a connection. The caller keeps within [`Self::connection_room`].
    pub fn resize_connection(&self, from: u64, to: u64) {
        self.update(|ledger| ledger.resize_connection(from, to));
    }

    /// Records the size of an instance that has served a probe, so that other requests leave room for the next one.
    pub fn record_probe(&self, bytes: u64) {
        self.ledger.lock().record_probe(bytes);
    }

    /// Opens an empty account for a new instance.
    pub fn open_account(self: &Arc<Self>, policy: Policy) -> Account {
        let is_command = matches!(policy, Policy::Command);
        Account { id: self.ledger.lock().open(policy), budget: self.clone(), is_command }
    }

    /// Resolves while any instance is waiting for memory.
    pub async fn contended(&self) {
        // The sender is a field of `self`, so the channel is never closed.
        let _ = self.has_waiters.subscribe().wait_for(|has_waiters| *has_waiters).await;
    }

    /// Resolves when no instance is waiting for memory, or after [`STALL_TIMEOUT`].
    pub async fn settled(&self) {
        let mut has_waiters = self.has_waiters.subscribe();
        let _ = tokio::time::timeout(STALL_TIMEOUT, has_waiters.wait_for(|has_waiters| !has_waiters)).await;
    }

    fn update<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let output = change(&mut ledger);

        let has_waiters = ledger.has_waiters();
        self.has_waiters.send_if_modified(|published| std::mem::replace(published, has_waiters) != has_waiters);
        output
    }
}

/// Host memory that is charged to a container.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: u64,
}

impl Reservation {
    /// Changes the size. On failure the old size remains.
    pub fn resize(&mut self, bytes: usize) -> Result<(), OutOfMemory> {
        let bytes = bytes as u64;
        if bytes == self.bytes {
            return Ok(());
        }

        if bytes > self.bytes {
            self.acquire_grant(bytes - self.bytes)?;
        }
        self.budget.update(|ledger| ledger.resize_host(self.bytes, bytes))?;
        self.bytes = bytes;
        Ok(())
    }

    fn acquire_grant(&self, growth: u64) -> Result<(), OutOfMemory> {
        let demand = {
            let ledger = self.budget.ledger.lock();
            // The error for this names the limit.
            if growth > ledger.limit() {
                return Ok(());
            }
            let size = ledger.host_bytes().saturating_add(growth);
            Demand { growth, untouched: growth, size, excess: ledger.excess(growth), can_wait: false }
        };

        let mut grant = Grant::default();
        self.budget.node.acquire(&mut grant, demand, Instant::now()).map_err(|denial| denial.into_error(demand))?;
        // The host fills a buffer soon, and may then hold it for long. A lasting claim would count it twice.
        self.budget.node.end_claim(&mut grant);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // Shrinking cannot fail.
        let _ = self.resize(0);
    }
}

/// The linear memory of one instance. Dropping the account releases it.
#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<MemoryBudget>,
    id: AccountId,
    is_command: bool,
}

impl Account {
    /// Charges `bytes` more, waiting for them if the account's policy allows.
    pub async fn grow(&self, bytes: u64) -> Result<(), GrowError> {
        let Some(mut decision) = self.budget.update(|ledger| ledger.request(self.id, bytes))? else { return Ok(()) };

        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let (progress, is_running) = self.budget.update(|ledger| (ledger.progress(), ledger.is_running(self.id)));
            let check_at = if is_running { deadline.min(Instant::now() + STALL_TIMEOUT) } else { deadline };
            if let Ok(result) = tokio::time::timeout_at(check_at, &mut decision).await {
                return result.unwrap_or(Err(GrowError::Timeout));
            }

            // The ledger sends the outcome either way, so a grant that races with the timer is not lost.
            self.budget.update(|ledger| {
                if check_at == deadline {
                    ledger.time_out(self.id);
                } else {
                    ledger.resolve_stall(self.id, progress);
                }
            });
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.update(|ledger| ledger.close(self.id));
    }
}

#[cfg(test)]
mod node_tests;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
