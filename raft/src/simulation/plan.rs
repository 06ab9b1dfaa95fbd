//! The parameters that a seed determines: cluster size, latencies and faults.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::store::Limits;

/// The parameters of a run.
#[derive(Debug)]
pub(super) struct Plan {
    /// The initial number of servers. `hosts` includes spare ones.
    pub(super) servers: usize,
    pub(super) hosts: usize,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    /// The minimum and maximum network latency in milliseconds.
    pub(super) latency: (u64, u64),
    /// The maximum disk write latency in milliseconds.
    pub(super) max_write_latency: u64,
    pub(super) limits: Limits,
    /// The length of the fault injection phase in milliseconds.
    pub(super) fault_duration: u64,
    /// The mean interval between faults in milliseconds.
    pub(super) fault_interval: u64,
    /// The kinds of faults enabled in this run.
    pub(super) faults: Vec<Fault>,
}

/// An injected fault. etcd's `tests/robustness` and TigerBeetle's VOPR inject similar ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A process is killed.
    Kill,
    /// A host loses power.
    PowerCut,
    /// All hosts lose power at once.
    Blackout,
    /// A process shuts down gracefully and restarts.
    Restart,
    /// A process is paused.
    Pause,
    /// The hosts are split into two partitions.
    Partition,
    /// Traffic between two hosts is blocked in one direction.
    OneWay,
    /// One host is cut off from all others.
    Isolate,
    /// One host has high network latency.
    Slow,
    /// A host's connections are reset.
    Reset,
    /// A disk write stalls.
    Stall,
    /// A disk fails to sync.
    BrokenSync,
    /// A disk is full.
    FullDisk,
    /// A server is removed, wiped, and rejoins with a new ID.
    Replace,
    /// A server is added or removed.
    Resize,
    /// Leadership is transferred.
    Transfer,
    /// Every sync of one host takes up to a second.
    SlowDisk,
    /// Every sync of all hosts takes up to a second.
    SlowDisks,
    /// A disk blocks, often for long enough to be detected.
    HungDisk,
    /// A server loses its state while it is a member, and its host rejoins with a new ID.
    DamagedDisk,
    /// The wall clock steps forwards or backwards.
    ClockStep,
}

impl Fault {
    const ALL: [Self; 16] = [
        Self::Kill,
        Self::PowerCut,
        Self::Blackout,
        Self::Restart,
        Self::Pause,
        Self::Partition,
        Self::OneWay,
        Self::Isolate,
        Self::Slow,
        Self::Reset,
        Self::Stall,
        Self::BrokenSync,
        Self::FullDisk,
        Self::Replace,
        Self::Resize,
        Self::Transfer,
    ];

    /// The faults that every third seed adds. They outlast the others, and leave few requests to succeed.
    const HARDWARE: [Self; 5] = [Self::SlowDisk, Self::SlowDisks, Self::HungDisk, Self::DamagedDisk, Self::ClockStep];
}

impl Plan {
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let servers = *[1, 3, 3, 3, 3, 5].choose(&mut random).unwrap_or(&3);
        let max_latency = *[1, 2, 5, 10, 40].choose(&mut random).unwrap_or(&5);
        let kinds = random.random_range(2..=Fault::ALL.len());
        let limits = Limits {
            entries_per_snapshot: random.random_range(10..80),
            retained_entries: random.random_range(2..30),
            history: Duration::from_millis(random.random_range(500..5000)),
            revisions: 100,
            ..Limits::DEFAULT
        };

        let mut plan = Self {
            servers,
            hosts: servers + random.random_range(0..=2),
            clients: random.random_range(1..=8),
            watchers: random.random_range(1..=3),
            latency: (random.random_range(0..=max_latency.min(3)), max_latency),
            max_write_latency: *[0, 1, 3, 10, 30].choose(&mut random).unwrap_or(&1),
            limits,
            fault_duration: random.random_range(4_000..12_000),
            fault_interval: *[150, 400, 800, 2000].choose(&mut random).unwrap_or(&400),
            faults: Fault::ALL.sample(&mut random, kinds).copied().collect(),
        };
        if seed.is_multiple_of(3) {
            plan.faults.extend(Fault::HARDWARE);
            plan.fault_duration *= 2;
        }
        plan
    }
}
