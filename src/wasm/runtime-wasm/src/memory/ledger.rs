//! Decides which instances of a container get memory, and in which order.
//!
//! Instances allocate as they run, so admitting all that fit at first would leave each waiting for the others. The rules are:
//!
//! 1. All instances except the largest share half of the limit. One instance can therefore always grow to half of the
//!    limit and finish, and requests that need no more than that never deadlock.
//! 2. Running instances get memory before new ones, and new ones are admitted in order of arrival.
//! 3. An instance that needs more than half is *oversized*. Among several, the oldest evicts the youngest if their requests
//!    can be retried. If it still stalls, it is out of memory.
//! 4. If the largest instance hangs while others wait, it becomes *dormant*: until it allocates again, rule 1 disregards it
//!    for instances that are already running.
//! 5. All instances except the largest leave room for the connections, and for a probe if the container has had one.

use std::{
    cell::OnceCell,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::oneshot;
use wasm_capabilities::OutOfMemory;

/// How far host memory may take a container over its limit. Host allocations cannot wait, so without a margin one request
/// that fills the limit would fail the small allocations of all others.
const HOST_MARGIN_BYTES: u64 = 4 << 20;
/// Connections may take one in this many bytes of the limit, or [`HOST_MARGIN_BYTES`] if that is more.
const CONNECTION_SHARE_DIVISOR: u64 = 4;
/// The memory of closed connections is passed to waiting instances in steps of this size.
const CONNECTION_STEP_BYTES: u64 = 256 << 10;

/// Increases with every account, so it also orders them by age.
pub(super) type AccountId = u64;

type Decision = Result<(), GrowError>;

/// What an instance does when memory is short.
#[derive(Debug, Clone)]
pub(crate) enum Policy {
    /// It fails at once.
    Command,
    /// It waits.
    Request(Evictable),
    /// It waits, but is exempt from rules 1, 2 and 5. It serves a probe, or other instances of the container are waiting for it.
    Priority,
}

/// Whether an instance's request can still be retried in another instance.
#[derive(Debug, Clone, Default)]
pub(crate) struct Evictable(Arc<AtomicBool>);

impl Evictable {
    pub fn set(&self, is_evictable: bool) {
        self.0.store(is_evictable, Ordering::Relaxed);
    }
}

/// The reason why an account did not grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GrowError {
    #[error(transparent)]
    OutOfMemory(#[from] OutOfMemory),
    #[error("evicted to free memory for an older request")]
    Evicted,
    #[error("timed out waiting for memory that other requests hold")]
    Timeout,
}

impl GrowError {
    /// Converts to an error that downcasts to [`OutOfMemory`] if it is one, like those of host allocations.
    pub fn into_trap(self) -> wasmtime::Error {
        match self {
            Self::OutOfMemory(error) => error.into(),
            other => other.into(),
        }
    }
}

#[derive(Debug)]
struct Entry {
    policy: Policy,
    held: u64,
    pending: Option<(u64, oneshot::Sender<Decision>)>,
    is_dormant: bool,
}

impl Entry {
    fn is_running(&self) -> bool {
        self.held > 0 || matches!(self.policy, Policy::Priority)
    }

    fn is_evictable(&self) -> bool {
        matches!(&self.policy, Policy::Request(evictable) if evictable.0.load(Ordering::Relaxed))
    }
}

/// What all accounts hold, and what those hold that are not dormant.
#[derive(Default)]
struct Sizes {
    all: Totals,
    awake: Totals,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    sum: u64,
    largest: u64,
}

impl Sizes {
    fn of(accounts: &BTreeMap<AccountId, Entry>) -> Self {
        let add = |totals: Totals, held: u64| Totals { sum: totals.sum + held, largest: totals.largest.max(held) };
        accounts.values().fold(Self::default(), |Self { all, awake }, entry| Self {
            all: add(all, entry.held),
            awake: if entry.is_dormant { awake } else { add(awake, entry.held) },
        })
    }
}

/// The accounts of one container.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    limit: u64,
    request: u64,
    guest_bytes: u64,
    host_bytes: u64,
    connection_bytes: u64,
    /// The size of the smallest instance that has served a probe.
    probe_bytes: Option<u64>,
    peak_bytes: u64,
    accounts: BTreeMap<AccountId, Entry>,
    next_id: AccountId,
    waiters: usize,
    progress: Progress,
}

/// Counters that reveal a stall by staying the same.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Grants to running instances.
    grants: u64,
    /// Closed accounts that held more than half of the limit.
    oversized_closes: u64,
}

impl Ledger {
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns the usage beyond the memory request after `growth`, which the limit bounds.
    pub fn excess(&self, growth: u64) -> u64 {
        self.used().saturating_add(growth).min(self.limit).saturating_sub(self.request)
    }

    pub fn host_bytes(&self) -> u64 {
        self.host_bytes
    }

    pub fn used(&self) -> u64 {
        self.guest_bytes.saturating_add(self.host_bytes).saturating_add(self.connection_bytes)
    }

    pub fn peak(&self) -> u64 {
        self.peak_bytes
    }

    /// Counts the accounts, except those that still wait for their initial memory.
    pub fn instances(&self) -> usize {
        self.accounts.values().filter(|entry| entry.held > 0 || entry.pending.is_none()).count()
    }

    /// Applies rules 1 and 5 to instances of the average size.
    pub fn instances_fitting(&self) -> u64 {
        // Only new instances hold nothing, and they are waiting.
        let instances = if self.has_waiters() { self.instances() } else { self.accounts.len() };
        let average = (self.guest_bytes / instances.max(1) as u64).max(1);
        (self.limit / 2).min(self.room_beside(average)) / average + 1
    }

    /// Returns the bytes that rule 5 allows to the other instances if the largest has this size.
    fn room_beside(&self, largest: u64) -> u64 {
        let probe = self.probe_bytes.unwrap_or(0);
        // The largest may still grow to the size of a probe.
        self.limit.saturating_sub(largest.max(probe) + probe + self.connection_bytes + self.host_bytes)
    }

    pub fn waiters(&self) -> usize {
        self.waiters
    }

    pub fn has_waiters(&self) -> bool {
        self.waiters > 0
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }

    pub fn set_limits(&mut self, request: u64, limit: Option<u64>) {
        self.request = request;
        self.limit = limit.unwrap_or(u64::MAX);
        self.settle();
    }

    pub fn resize_host(&mut self, from: u64, to: u64) -> Result<(), OutOfMemory> {
        let growth = to.saturating_sub(from);
        let needed = (self.used() - self.connection_bytes).saturating_add(growth);
        if growth > 0 && needed > self.limit.saturating_add(HOST_MARGIN_BYTES) {
            return Err(self.out_of_memory(growth));
        }

        self.host_bytes = self.host_bytes.saturating_sub(from).saturating_add(to);
        self.peak_bytes = self.peak_bytes.max(self.used());
        if to < from {
            self.settle();
        }
        Ok(())
    }

    /// Returns how many more bytes the connections may take.
    pub fn connection_room(&self) -> u64 {
        (self.limit / CONNECTION_SHARE_DIVISOR).max(HOST_MARGIN_BYTES).saturating_sub(self.connection_bytes)
    }

    pub fn resize_connection(&mut self, from: u64, to: u64) {
        let before = self.connection_bytes;
        self.connection_bytes = before - from + to;
        self.peak_bytes = self.peak_bytes.max(self.used());

        // Under overload, connections close far more often than an instance could use their memory.
        if self.connection_bytes / CONNECTION_STEP_BYTES < before / CONNECTION_STEP_BYTES {
            self.settle();
        }
    }

    pub fn record_probe(&mut self, bytes: u64) {
        self.probe_bytes = Some(self.probe_bytes.map_or(bytes, |smallest| smallest.min(bytes)));
    }

    pub fn open(&mut self, policy: Policy) -> AccountId {
        self.next_id += 1;
        self.accounts.insert(self.next_id, Entry { policy, held: 0, pending: None, is_dormant: false });
        self.next_id
    }

    pub fn close(&mut self, id: AccountId) {
        let Some(entry) = self.accounts.remove(&id) else { return };
        self.guest_bytes = self.guest_bytes.saturating_sub(entry.held);
        self.waiters -= usize::from(entry.pending.is_some());
        self.progress.oversized_closes += u64::from(entry.held > self.limit / 2);
        self.settle();
    }

    /// Requests `bytes` more for an account. Returns `None` if they were granted, or else a receiver for the decision.
    pub fn request(&mut self, id: AccountId, bytes: u64) -> Result<Option<oneshot::Receiver<Decision>>, GrowError> {
        self.accounts.get_mut(&id).ok_or(GrowError::Evicted)?.is_dormant = false;
        let entry = &self.accounts[&id];
        let is_command = matches!(entry.policy, Policy::Command);

        if (is_command || !self.has_waiters()) && self.fits(entry, bytes, &OnceCell::new()) {
            self.charge(id, bytes);
            return Ok(None);
        }
        if is_command || entry.held.saturating_add(bytes) > self.limit {
            return Err(self.out_of_memory(bytes).into());
        }

        let (sender, receiver) = oneshot::channel();
        let previous = self.accounts.get_mut(&id).and_then(|entry| entry.pending.replace((bytes, sender)));
        self.waiters += usize::from(previous.is_none());
        self.settle();
        Ok(Some(receiver))
    }

    /// Returns whether a running instance is waiting to hold more than half of the limit.
    fn is_oversized(&self, id: AccountId) -> bool {
        self.accounts.get(&id).is_some_and(|entry| {
            entry.held > 0 && entry.pending.as_ref().is_some_and(|(bytes, _)| entry.held + bytes > self.limit / 2)
        })
    }

    /// Returns whether the account belongs to an instance that has started.
    pub fn is_running(&self, id: AccountId) -> bool {
        self.accounts.get(&id).is_some_and(|entry| entry.held > 0)
    }

    /// Applies rules 3 and 4 for a running instance that has been waiting since `before` was read.
    pub fn resolve_stall(&mut self, id: AccountId, before: Progress) {
        let Some(&Entry { held, pending: Some((bytes, _)), .. }) = self.accounts.get(&id) else { return };

        if self.is_oversized(id) && held == self.largest() && before.oversized_closes == self.progress.oversized_closes
        {
            self.decide(id, Err(self.out_of_memory(bytes).into()));
        } else if before.grants == self.progress.grants
            && let Some(largest) = self
                .accounts
                .values_mut()
                .filter(|entry| !entry.is_dormant)
                .max_by_key(|entry| (entry.held, entry.pending.is_none()))
        {
            largest.is_dormant = largest.held > 0 && largest.pending.is_none();
        }
        self.settle();
    }

    pub fn time_out(&mut self, id: AccountId) {
        self.decide(id, Err(GrowError::Timeout));
        self.settle();
    }

    /// Grants all pending requests that the rules allow.
    fn settle(&mut self) {
        if !self.has_waiters() {
            return;
        }

        let waiting = self.accounts.iter().filter(|(_, entry)| entry.pending.is_some());
        let (running, new): (Vec<_>, Vec<_>) =
            waiting.map(|(id, _)| *id).partition(|id| self.accounts[id].is_running());
        let mut sizes = OnceCell::new();
        for id in &running {
            self.try_grant(*id, &mut sizes);
        }

        let oversized: Vec<_> = running.into_iter().filter(|id| self.is_oversized(*id)).collect();
        if let [oldest, younger @ ..] = oversized.as_slice() {
            self.evict_for(*oldest, younger);
            // New instances would take the memory that the largest is waiting for. It stalls only briefly.
            let largest = self.largest();
            if oversized.iter().any(|id| self.accounts[id].held == largest) {
                return;
            }
        }

        for id in new {
            if !self.try_grant(id, &mut sizes) {
                break;
            }
        }
    }

    fn try_grant(&mut self, id: AccountId, sizes: &mut OnceCell<Sizes>) -> bool {
        let entry = &self.accounts[&id];
        let fits = entry.pending.as_ref().is_some_and(|(bytes, _)| self.fits(entry, *bytes, sizes));
        if fits {
            sizes.take();
            self.decide(id, Ok(()));
        }
        fits
    }

    /// Evicts the youngest of `candidates` until `id` would get its memory once all instances that are not waiting have finished.
    fn evict_for(&mut self, id: AccountId, candidates: &[AccountId]) {
        let Some((bytes, _)) = self.accounts[&id].pending else { return };
        let waiting = self.accounts.values().filter(|entry| entry.pending.is_some());
        let mut needed = waiting.map(|entry| entry.held).sum::<u64>() + bytes;

        for candidate in candidates.iter().rev() {
            let entry = &self.accounts[candidate];
            if needed > self.limit && entry.is_evictable() {
                needed -= entry.held;
                self.decide(*candidate, Err(GrowError::Evicted));
            }
        }
    }

    fn decide(&mut self, id: AccountId, decision: Decision) {
        let Some(entry) = self.accounts.get_mut(&id) else { return };
        let Some((bytes, sender)) = entry.pending.take() else { return };
        self.waiters -= 1;

        if decision.is_ok() {
            self.charge(id, bytes);
        }
        // If the instance was cancelled, closing its account releases the memory.
        let _ = sender.send(decision);
    }

    fn charge(&mut self, id: AccountId, bytes: u64) {
        if let Some(entry) = self.accounts.get_mut(&id) {
            self.progress.grants += u64::from(entry.held > 0);
            entry.held = entry.held.saturating_add(bytes);
            self.guest_bytes = self.guest_bytes.saturating_add(bytes);
            self.peak_bytes = self.peak_bytes.max(self.used());
        }
    }

    /// `sizes` is filled when it is first needed, and is valid until the next grant.
    fn fits(&self, entry: &Entry, bytes: u64, sizes: &OnceCell<Sizes>) -> bool {
        let total = self.guest_bytes.saturating_add(bytes);
        let half = self.limit / 2;
        let sizes = || sizes.get_or_init(|| Sizes::of(&self.accounts));

        let within_share = || {
            if total <= half {
                return true;
            }
            let counted = if entry.held == 0 { sizes().all } else { sizes().awake };
            counted.sum + bytes - counted.largest.max(entry.held + bytes) <= half
        };
        let leaves_room = || {
            if total <= self.room_beside(total) {
                return true;
            }
            let largest = sizes().all.largest;
            let next_largest = largest.max(entry.held + bytes);
            entry.held == largest || total - next_largest <= self.room_beside(next_largest)
        };

        total.saturating_add(self.host_bytes) <= self.limit
            && (!matches!(entry.policy, Policy::Request(_)) || (within_share() && leaves_room()))
    }

    fn largest(&self) -> u64 {
        self.accounts.values().map(|entry| entry.held).max().unwrap_or(0)
    }

    fn out_of_memory(&self, requested: u64) -> OutOfMemory {
        OutOfMemory::Limit { used: self.used(), requested, limit: self.limit }
    }
}
