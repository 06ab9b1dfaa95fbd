//! Allocates ports and network slots so that concurrent tests do not collide.

use std::{
    fs::File,
    net::TcpStream,
    sync::{
        LazyLock,
        atomic::{AtomicU16, Ordering},
    },
};

use crate::poll::{TIMEOUT, poll};

/// Maximum number of concurrent clusters on this host, and of concurrent test processes.
const SLOTS: u8 = 16;

/// Returns a free port reserved for this test. The range lies below the NodePort and ephemeral port ranges.
pub fn free_port() -> u16 {
    free_port_from(14_000, 1_000)
}

/// Returns a free NodePort. Clusters allocate NodePorts independently and could otherwise pick the same one.
pub fn free_node_port() -> u16 {
    free_port_from(31_000, 100)
}

/// Each test process owns a block of `count` ports at or above `first`, and allocates from it round-robin.
fn free_port_from(first: u16, count: u16) -> u16 {
    static RANGE: LazyLock<Slot> = LazyLock::new(|| Slot::claim("port-range"));
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let next = || first + u16::from(RANGE.number) * count + NEXT.fetch_add(1, Ordering::Relaxed) % count;
    // Probe by connecting. A listening socket could briefly be inherited by a child that another test is spawning.
    let is_free = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_err();
    std::iter::repeat_with(next).take(count.into()).find(is_free).expect("a free port")
}

/// A host-wide exclusive slot, held through a file lock until dropped.
pub struct Slot {
    /// Index of the slot, below [`SLOTS`].
    pub number: u8,
    _lock: File,
}

impl Slot {
    /// Claims a slot of the given kind, waiting until one is free.
    pub fn claim(kind: &str) -> Self {
        let slot = poll(TIMEOUT * 10, || {
            for number in 0..SLOTS {
                let path = std::env::temp_dir().join(format!("coracle-e2e-{kind}-{number}"));
                // Try read-only first: that is enough to lock the file, which may belong to another user.
                let lock = File::open(&path).or_else(|_| File::create(&path)).expect("open lock file");
                if lock.try_lock().is_ok() {
                    return Ok(Self { number, _lock: lock });
                }
            }
            Err(())
        });
        slot.unwrap_or_else(|()| panic!("timed out waiting for a free {kind} slot"))
    }
}
