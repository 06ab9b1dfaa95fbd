//! Allocates ports and CIDRs so that concurrent tests do not collide.

use std::{
    net::TcpStream,
    sync::{
        LazyLock,
        atomic::{AtomicU16, Ordering},
    },
};

use test_support::Slot;

/// Returns a free port reserved for this test. The range lies below the NodePort and ephemeral port ranges.
pub fn free_port() -> u16 {
    free_port_from(14_000, 1_000)
}

/// Returns a free NodePort. Clusters allocate NodePorts independently and could otherwise pick the same one.
pub fn free_node_port() -> u16 {
    free_port_from(31_000, 100)
}

/// Returns the flags for Pod and Service CIDRs that no other cluster uses until the slot is dropped.
pub fn free_cidrs() -> (Slot, Vec<String>) {
    let slot = Slot::claim("network");
    let cidrs = [("cluster", 64), ("service", 96)];
    let flags = cidrs.map(|(flag, first)| format!("--{flag}-cidr=127.{}.0.0/16", first + slot.number));
    (slot, flags.to_vec())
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
