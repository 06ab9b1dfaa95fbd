//! The node's memory budget, which all processes that run guests share.
//!
//! The kernel already counts resident memory, including that of Linux containers, so the budget starts from its measurement. It misses
//! memory that is allocated but untouched, and one `memory.fill` can touch all of an instance's without an epoch check. An instance
//! therefore runs only with a [`Grant`] for its untouched bytes. A waiting instance needs none, so together guests can reserve far more
//! than the node has. There are two kinds of grant:
//!
//! - Small ones come out of the process's *allowance*, a fraction of what was free at the last measurement. They need no syscall.
//! - A *claim* lasts for one time slice. The process publishes it to its [`Peers`], then reads their claims, and then measures. Of two
//!   concurrent claims, at least one therefore accounts for the other.
//!
//! A peer's claims can only lower what a process grants. False ones delay containers within their request by [`CLAIMS_TIMEOUT`], and
//! do not affect demands up to [`ALLOWANCE_BYTES_MIN`]. A peer's shortage signal only discards idle instances.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use runtime_ipc::node_memory::{Memory, Source};
use tokio::{sync::Notify, time::Instant};
use wasm_capabilities::OutOfMemory;

use super::{demand::Demand, peers::Peers};

/// The allowance is the unclaimed memory above the floor, divided by this.
const ALLOWANCE_DIVISOR: u64 = 16;
/// Claims do not reduce the allowance below this.
const ALLOWANCE_BYTES_MIN: u64 = 4 << 20;
/// A measurement expires when the available memory could be used up at this rate, within the following bounds.
const ALLOCATED_BYTES_PER_MILLISECOND: u64 = 16 << 20;
const MEASUREMENT_TTL_MIN: Duration = Duration::from_millis(10);
const MEASUREMENT_TTL_MAX: Duration = Duration::from_secs(1);
/// Denied demands share a measurement for this long.
const DENIAL_TTL: Duration = Duration::from_millis(1);

/// The kernel has no event for freed memory, so a denied instance retries.
const SHORTAGE_RETRY_INTERVAL: Duration = Duration::from_millis(20);
pub(super) const CONTENTION_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// How long growth beyond the request waits for other requests to finish.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long any other wait lasts, unless a command resumes. It includes one period of the kubelet's eviction.
const LONG_TIMEOUT: Duration = Duration::from_secs(15);
/// If claims block a container within its request for this long, all such containers ignore claims for [`DISTRUST_PERIOD`].
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(2);
const DISTRUST_PERIOD: Duration = Duration::from_secs(60);

/// Memory is low if less than the capacity divided by this is available.
const LOW_DIVISOR: u64 = 10;
/// Above the kubelet's default eviction threshold.
const LOW_BYTES_MIN: u64 = 128 << 20;

/// One process's view of the node's memory.
#[derive(Debug)]
pub(crate) struct NodeMemory {
    source: Arc<Source>,
    peers: Peers,
    /// `/proc/self/statm`.
    statm: Option<File>,
    state: Mutex<State>,
    /// The sum of the instances' estimates of their resident memory.
    touched: AtomicU64,
    shortage: Notify,
}

#[derive(Debug)]
struct State {
    memory: Memory,
    /// Counts the measurements, from 1.
    generation: u64,
    measured_at: Instant,
    expires_at: Instant,
    /// The bytes that may have become resident since the measurement, apart from current claims.
    spent: u64,
    claimed: u64,
    published: u64,
    claimed_by_peers: u64,
    distrusted_until: Instant,
}

/// The permission to make memory resident. The default grants nothing.
#[derive(Debug, Default)]
pub(super) struct Grant {
    /// The measurement with which the grant expires.
    generation: u64,
    spent: u64,
    claimed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GrantKind {
    Allowance,
    Claim,
}

/// The reason why a demand was not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Denial {
    /// Whether the demand would fit without the claims of others.
    pub is_contended: bool,
    available: u64,
    capacity: u64,
}

impl Grant {
    pub fn is_claim(&self) -> bool {
        self.claimed > 0
    }
}

impl Denial {
    pub fn into_error(self, demand: Demand) -> OutOfMemory {
        OutOfMemory::Node { needed: demand.untouched, available: self.available, floor: demand.floor(self.capacity) }
    }
}

impl NodeMemory {
    /// Fails if the node cannot be measured.
    pub fn new(source: Arc<Source>) -> io::Result<Arc<Self>> {
        let memory = source.read().ok_or_else(|| io::Error::other("/proc/meminfo is unreadable"))?;
        let now = Instant::now();
        let state = State {
            memory,
            generation: 1,
            measured_at: now,
            expires_at: now,
            spent: 0,
            claimed: 0,
            published: 0,
            claimed_by_peers: 0,
            distrusted_until: now,
        };

        Ok(Arc::new(Self {
            peers: Peers::new(source.pipe().try_clone_to_owned()?),
            source,
            statm: File::open("/proc/self/statm").ok(),
            state: Mutex::new(state),
            touched: AtomicU64::new(0),
            shortage: Notify::new(),
        }))
    }

    /// Returns whether the node should not spend memory on more streams or on idle instances.
    pub fn is_low(&self) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        if now >= state.expires_at {
            self.measure(&mut state, now);
        }
        state.memory.available < (state.memory.capacity / LOW_DIVISOR).max(LOW_BYTES_MIN)
    }

    /// Resolves when a demand in any process is next denied for lack of memory.
    pub async fn contended(&self) {
        self.shortage.notified().await;
    }

    /// Passes the peers' signals on to [`Self::contended`].
    pub async fn listen(self: Arc<Self>) {
        if let Err(error) = self.peers.listen(|| self.shortage.notify_waiters()).await {
            tracing::error!(%error, "failed to listen for memory shortages in other processes");
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.state.lock().memory.capacity
    }

    /// Counts up to `bytes` more as resident, and returns how many. The sum cannot rise above the process's anonymous memory.
    pub(super) fn add_touched(&self, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }

        let anonymous = self.statm.as_ref().and_then(anonymous_bytes).unwrap_or(u64::MAX);
        let bytes = bytes.min(anonymous.saturating_sub(self.touched.load(Ordering::Relaxed)));
        self.touched.fetch_add(bytes, Ordering::Relaxed);
        bytes
    }

    /// Reverts [`Self::add_touched`].
    pub(super) fn remove_touched(&self, bytes: u64) {
        self.touched.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Extends or replaces `grant`, so that it covers `demand`. After a denial it holds no claim.
    pub(super) fn acquire(&self, grant: &mut Grant, demand: Demand, now: Instant) -> Result<(), Denial> {
        let mut state = self.state.lock();
        let is_valid = grant.generation == state.generation && now < state.expires_at;
        if is_valid && state.decide(demand.growth, demand, now) == Ok(GrantKind::Allowance) {
            state.spent += demand.growth;
            grant.spent += demand.growth;
            return Ok(());
        }

        state.revoke(grant);
        let result = self.new_grant(&mut state, demand, now);
        self.publish(&mut state, 0);
        drop(state);

        if result.as_ref().is_err_and(|denial| !denial.is_contended && !demand.exceeds(denial.capacity)) {
            self.shortage.notify_waiters();
            self.peers.signal();
        }
        *grant = result?;
        Ok(())
    }

    /// Ends the claim of `grant`, if it has one. Its memory may have become resident.
    pub(super) fn end_claim(&self, grant: &mut Grant) {
        if grant.is_claim() {
            let mut state = self.state.lock();
            state.revoke(grant);
            self.publish(&mut state, 0);
        }
    }

    /// Ends the grant of an instance whose memory is being freed, so that short requests do not use up the allowance.
    pub(super) fn refund(&self, grant: &mut Grant) {
        let mut state = self.state.lock();
        if grant.generation == state.generation {
            state.spent = state.spent.saturating_sub(grant.spent);
        }
        state.revoke(grant);
        self.publish(&mut state, 0);
    }

    /// Returns when to retry a demand that has been denied for `waited`, or `None` if it has failed.
    pub(super) fn retry_interval(
        &self,
        demand: Demand,
        denial: Denial,
        waited: Duration,
        is_command: bool,
    ) -> Option<Duration> {
        let is_resuming = demand.growth == 0;
        if denial.is_contended && demand.is_within_request() && waited >= CLAIMS_TIMEOUT {
            self.state.lock().distrusted_until = Instant::now() + DISTRUST_PERIOD;
        }

        // A paused command takes no more memory, and would lose its work.
        let timeout = if is_resuming && is_command {
            Duration::MAX
        } else if demand.exceeds(denial.capacity) {
            Duration::ZERO
        } else if is_resuming || denial.is_contended || demand.is_within_request() {
            LONG_TIMEOUT
        } else {
            SHORT_TIMEOUT
        };
        (waited < timeout).then_some(if denial.is_contended {
            CONTENTION_RETRY_INTERVAL
        } else {
            SHORTAGE_RETRY_INTERVAL
        })
    }

    fn new_grant(&self, state: &mut State, demand: Demand, now: Instant) -> Result<Grant, Denial> {
        let bytes = demand.untouched;
        let is_current = state.spent == 0 && now < state.measured_at + DENIAL_TTL;
        if now >= state.expires_at || (!is_current && state.decide(bytes, demand, now).is_err()) {
            self.measure(state, now);
        }
        if state.decide(bytes, demand, now)? == GrantKind::Allowance {
            state.spent += bytes;
            return Ok(Grant { generation: state.generation, spent: bytes, claimed: 0 });
        }

        self.publish(state, bytes);
        self.measure(state, now);
        state.decide(bytes, demand, now)?;
        state.claimed += bytes;
        Ok(Grant { generation: state.generation, spent: 0, claimed: bytes })
    }

    /// Publishes the current claims plus `pending` bytes.
    fn publish(&self, state: &mut State, pending: u64) {
        let bytes = state.claimed + pending;
        if bytes != state.published {
            // This fails only if peers hold every region. The measurement still limits the claim then.
            self.peers.publish(bytes);
            state.published = bytes;
        }
    }

    fn measure(&self, state: &mut State, now: Instant) {
        // Claims are read first. The memory of one that has ended by then is part of the measurement.
        state.claimed_by_peers = self.peers.claimed();
        state.memory = self.source.read().unwrap_or(state.memory);
        state.generation += 1;
        state.spent = 0;

        let ttl = Duration::from_millis(state.memory.available / ALLOCATED_BYTES_PER_MILLISECOND);
        state.measured_at = now;
        state.expires_at = now + ttl.clamp(MEASUREMENT_TTL_MIN, MEASUREMENT_TTL_MAX);
    }
}

impl State {
    /// Decides how `bytes` of `demand` can be granted, according to the last measurement.
    fn decide(&self, bytes: u64, demand: Demand, now: Instant) -> Result<GrantKind, Denial> {
        let Memory { available, active_cache, capacity } = self.memory;
        // Like `MemAvailable`, this assumes that the kernel can evict a part of the active page cache.
        let available = available.saturating_add(active_cache / 2);
        let Some(free) = available.checked_sub(demand.floor(capacity)).filter(|free| bytes <= *free) else {
            return Err(Denial { is_contended: false, available, capacity });
        };

        let ignores_claims = demand.is_within_request() && (!demand.can_wait || now < self.distrusted_until);
        let claimed = if ignores_claims { 0 } else { self.claimed.saturating_add(self.claimed_by_peers) };
        let unclaimed = free.saturating_sub(claimed);
        let allowance = (unclaimed / ALLOWANCE_DIVISOR).max((free / ALLOWANCE_DIVISOR).min(ALLOWANCE_BYTES_MIN));

        if self.spent.saturating_add(bytes) <= allowance {
            Ok(GrantKind::Allowance)
        } else if bytes <= unclaimed {
            Ok(GrantKind::Claim)
        } else {
            Err(Denial { is_contended: true, available, capacity })
        }
    }

    fn revoke(&mut self, grant: &mut Grant) {
        let Grant { claimed, .. } = std::mem::take(grant);
        self.claimed -= claimed;
        self.spent = self.spent.saturating_add(claimed);
    }
}

/// Returns the resident memory that is neither shared nor backed by a file.
fn anonymous_bytes(statm: &File) -> Option<u64> {
    let mut buffer = [0; 128];
    let length = statm.read_at(&mut buffer, 0).ok()?;
    let mut pages = str::from_utf8(&buffer[..length]).ok()?.split(' ').skip(1).map(str::parse::<u64>);
    let resident = pages.next()?.ok()?;
    let shared = pages.next()?.ok()?;
    Some(resident.saturating_sub(shared) * rustix::param::page_size() as u64)
}
