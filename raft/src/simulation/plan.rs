//! What a seed decides: how many servers, how fast, and what goes wrong when.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::store::Limits;

/// The parameters of a run.
#[derive(Debug)]
pub(super) struct Plan {
    /// How many servers there are at first, and how many machines.
    pub(super) servers: usize,
    pub(super) hosts: usize,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    /// How long a message takes: least and most, in milliseconds.
    pub(super) latency: (u64, u64),
    /// How long a write takes at most, in milliseconds.
    pub(super) slowest_write: u64,
    pub(super) limits: Limits,
    /// For how long things go wrong, in milliseconds.
    pub(super) trouble: u64,
    /// How long it takes on average until the next thing goes wrong, in milliseconds.
    pub(super) calm: u64,
    /// What goes wrong in this run.
    pub(super) faults: Vec<Fault>,
}

/// Something that goes wrong. See `/README` of etcd's `tests/robustness` and TigerBeetle's VOPR for their like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses its power.
    PowerCut,
    /// All machines lose their power at once.
    Blackout,
    /// A process is ended in order and started anew.
    Restart,
    /// A process stands still.
    Pause,
    /// Some machines do not reach the others, in both directions.
    Partition,
    /// Nothing goes from one machine to another, but it does the other way.
    OneWay,
    /// One machine reaches nobody.
    Isolate,
    /// Messages of one machine take long.
    Slow,
    /// Connections of a machine break.
    Reset,
    /// A disk takes long.
    Stall,
    /// A disk cannot make durable what it took.
    BrokenSync,
    /// A disk is full.
    FullDisk,
    /// A server is removed, loses all it had, and joins as another.
    Replace,
    /// A server joins, or one goes for good.
    Resize,
    /// Another server is to lead.
    Transfer,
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
}

impl Plan {
    pub(super) fn of(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let servers = *[1, 3, 3, 3, 3, 5].choose(&mut random).unwrap_or(&3);
        let most = *[1, 2, 5, 10, 40].choose(&mut random).unwrap_or(&5);
        let kinds = random.random_range(2..=Fault::ALL.len());
        let limits = Limits {
            per_snapshot: random.random_range(10..80),
            kept: random.random_range(2..30),
            history: Duration::from_millis(random.random_range(500..5000)),
            revisions: 100,
        };
        Self {
            servers,
            hosts: servers + random.random_range(0..=2),
            clients: random.random_range(1..=8),
            watchers: random.random_range(1..=3),
            latency: (random.random_range(0..=most.min(3)), most),
            slowest_write: *[0, 1, 3, 10, 30].choose(&mut random).unwrap_or(&1),
            limits,
            trouble: random.random_range(4_000..12_000),
            calm: *[150, 400, 800, 2000].choose(&mut random).unwrap_or(&400),
            faults: Fault::ALL.choose_multiple(&mut random, kinds).copied().collect(),
        }
    }
}
