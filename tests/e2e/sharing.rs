//! How tests that run at the same time keep out of each other's way: each has addresses and ports of its own.

use std::{
    fs::File,
    net::TcpStream,
    sync::{
        LazyLock,
        atomic::{AtomicU16, Ordering},
    },
    thread,
    time::Instant,
};

use crate::cluster::DEADLINE;

/// So many clusters may run at once on this machine, and so many test programs.
const SLOTS: u8 = 16;

/// A port that is free, and that nobody else is given: those of Services and those that the kernel gives out are higher.
pub fn free_port() -> u16 {
    free_among(14_000, 1_000)
}

/// The same among the node ports of Services, of which each cluster would choose as if it were alone.
pub fn free_node_port() -> u16 {
    free_among(31_000, 100)
}

/// From `first` on each test program has `count` ports, which it takes in turn.
fn free_among(first: u16, count: u16) -> u16 {
    static RANGE: LazyLock<Slot> = LazyLock::new(|| Slot::claim("port-range"));
    static TURN: AtomicU16 = AtomicU16::new(0);
    let next = || first + u16::from(RANGE.number) * count + TURN.fetch_add(1, Ordering::Relaxed) % count;
    // Not tried by listening: a child that another test is starting would hold the socket for a moment.
    let is_free = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_err();
    std::iter::repeat_with(next).take(count.into()).find(is_free).expect("a free port")
}

/// One of several of a kind, which nobody else on this machine has meanwhile.
pub struct Slot {
    /// Which one.
    pub number: u8,
    _lock: File,
}

impl Slot {
    /// Waits until one of that kind is free.
    pub fn claim(kind: &str) -> Self {
        let started = Instant::now();
        loop {
            for number in 0..SLOTS {
                let path = std::env::temp_dir().join(format!("coracle-e2e-{kind}-{number}"));
                // To lock a file it is enough to read it: it may be another user's.
                let lock = File::open(&path).or_else(|_| File::create(&path)).expect("a lock file");
                if lock.try_lock().is_ok() {
                    return Self { number, _lock: lock };
                }
            }
            assert!(started.elapsed() < DEADLINE * 10, "no {kind} is free");
            thread::yield_now();
        }
    }
}
