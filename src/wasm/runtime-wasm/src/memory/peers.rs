//! Coordinates the processes that run guests, through a pipe of which each has its own open file description.
//!
//! A process publishes the bytes that it has claimed as the length of an OFD lock on the pipe. Only it can change that lock, and the
//! kernel removes it when the process exits. A write to the pipe signals a shortage. No operation blocks, whatever a peer does.

use std::{
    io,
    ops::Range,
    os::fd::{AsFd, OwnedFd},
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
};
use tokio::io::{Interest, unix::AsyncFd};

/// Each process with a claim locks the start of a region of its own.
const REGION_BYTES: i64 = 1 << 48;
const REGIONS: i64 = 256;
/// Bounds the work that a peer can cause with signals.
const SIGNAL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The other processes of the node that run guests.
#[derive(Debug)]
pub(super) struct Peers {
    pipe: OwnedFd,
    /// The region that this process locked last.
    region: AtomicI64,
}

impl Peers {
    pub fn new(pipe: OwnedFd) -> Self {
        Self { pipe, region: AtomicI64::new(0) }
    }

    /// Replaces the claim of this process. Returns `false` if no region is free.
    pub fn publish(&self, bytes: u64) -> bool {
        let set = |kind, range| fcntl(&self.pipe, FcntlArg::F_OFD_SETLK(&lock(kind, range))).is_ok();
        if bytes == 0 {
            return set(libc::F_UNLCK, 0..REGIONS * REGION_BYTES);
        }

        let length = i64::try_from(bytes).unwrap_or(i64::MAX).min(REGION_BYTES - 1);
        let first = self.region.load(Ordering::Relaxed);
        for region in (first..REGIONS).chain(0..first) {
            let start = region * REGION_BYTES;
            if set(libc::F_WRLCK, start..start + length) {
                self.region.store(region, Ordering::Relaxed);
                return set(libc::F_UNLCK, start + length..start + REGION_BYTES);
            }
        }
        false
    }

    /// Returns the sum of the other processes' claims, or `u64::MAX` if there are more locks than regions.
    pub fn claimed(&self) -> u64 {
        let mut total = 0;
        let mut remaining: Vec<Range<i64>> = Vec::new();
        let mut range = 0..REGIONS * REGION_BYTES;

        // The kernel reports an arbitrary lock in the range, so the parts on both sides of it remain to be searched.
        for _ in 0..=2 * REGIONS {
            if let Some(locked) = self.find_lock(range.clone()) {
                total += (locked.end - locked.start).unsigned_abs();
                let sides = [range.start..locked.start, locked.end..range.end];
                remaining.extend(sides.into_iter().filter(|side| !side.is_empty()));
            }
            let Some(next) = remaining.pop() else { return total };
            range = next;
        }
        u64::MAX
    }

    /// Returns the part of `range` that one lock of another process covers.
    fn find_lock(&self, range: Range<i64>) -> Option<Range<i64>> {
        let mut found = lock(libc::F_WRLCK, range.clone());
        fcntl(&self.pipe, FcntlArg::F_OFD_GETLK(&mut found)).ok()?;

        // A length of zero extends to the end of the file.
        let end = if found.l_len == 0 { i64::MAX } else { found.l_start.saturating_add(found.l_len) };
        (i32::from(found.l_type) != libc::F_UNLCK).then(|| found.l_start.max(range.start)..end.min(range.end))
    }

    /// Signals a shortage to all processes, including this one.
    pub fn signal(&self) {
        // Listeners do not read, so the writer keeps the pipe empty. A lost signal is repeated by the next retry.
        let _ = rustix::io::read(&self.pipe, &mut [0_u8; 64]);
        let _ = rustix::io::write(&self.pipe, &[0]);
    }

    /// Calls `on_signal` after signals, until an error occurs.
    pub async fn listen(&self, on_signal: impl Fn()) -> io::Result<()> {
        // tokio's readiness is edge-triggered, so each write wakes every process once.
        // SAFETY: the borrow keeps the descriptor open and unchanged until the registration is dropped.
        let pipe = unsafe { AsyncFd::register_with_interest(self.pipe.as_fd(), Interest::READABLE) }?;
        loop {
            pipe.readable().await?.clear_ready();
            on_signal();
            tokio::time::sleep(SIGNAL_INTERVAL_MIN).await;
        }
    }
}

fn lock(kind: libc::c_int, range: Range<i64>) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use runtime_ipc::node_memory::Source;
    use tokio::sync::Notify;

    use super::*;

    fn processes<const N: usize>() -> [Peers; N] {
        let source = Source::open().expect("open the source");
        std::array::from_fn(|_| Peers::new(source.open_pipe().expect("open the pipe")))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(60), ..ProptestConfig::default() })]

        #[test]
        fn each_process_sees_the_sum_of_the_other_claims(
            changes in vec((0..4_usize, prop_oneof![Just(0_u64), 1..1_u64 << 40]), 1..40),
        ) {
            let processes = processes::<4>();
            let mut claims = [0; 4];

            for (index, bytes) in changes {
                prop_assert!(processes[index].publish(bytes));
                claims[index] = bytes;

                for (process, own) in processes.iter().zip(claims) {
                    prop_assert_eq!(process.claimed(), claims.iter().sum::<u64>() - own);
                }
            }
        }
    }

    #[test]
    fn lock_on_the_whole_pipe_prevents_claims_without_blocking() {
        let [process, liar] = processes();
        fcntl(&liar.pipe, FcntlArg::F_OFD_SETLK(&lock(libc::F_WRLCK, 0..0))).expect("lock the pipe");

        assert!(!process.publish(1));
        assert_eq!(process.claimed(), (REGIONS * REGION_BYTES).unsigned_abs());
    }

    #[tokio::test]
    async fn every_signal_wakes_another_process() {
        let [sender, listener] = processes();
        let received = Notify::new();
        let exchange = async {
            for _ in 0..3 {
                sender.signal();
                received.notified().await;
            }
        };

        tokio::select! {
            () = exchange => {}
            result = listener.listen(|| received.notify_one()) => panic!("the listener stopped: {result:?}"),
        }
    }
}
