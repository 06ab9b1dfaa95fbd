//! Keeps one writer from taking the last free bytes or inodes from its neighbours.
//!
//! A container must leave as much as it has taken, up to a maximum. So the first endless writer leaves that maximum, the second
//! half of it, and so on, and a container that writes little can continue.

/// A container's use of one resource of a filesystem.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Share {
    /// The amount that the container must leave on top of the reserve.
    pub margin: u64,
    /// The free amount after its last allocation.
    last_free: u64,
}

impl Share {
    /// Returns the share after taking `amount` out of `free`.
    pub fn after(self, amount: u64, free: u64, max_margin: u64) -> Self {
        // Deletions are not attributed, so everything that was freed since is credited. Without that, a container that keeps
        // replacing a small file would look like an endless writer.
        let freed = free.saturating_sub(self.last_free);
        Self {
            margin: self.margin.saturating_sub(freed).saturating_add(amount).min(max_margin),
            last_free: free.saturating_sub(amount),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_MARGIN: u64 = 1000;

    fn take(share: &mut Share, free: &mut u64) -> bool {
        let next = share.after(10, *free, MAX_MARGIN);
        if *free < 10 + next.margin {
            return false;
        }
        *share = next;
        *free -= 10;
        true
    }

    #[test]
    fn each_endless_writer_leaves_space_for_the_next() {
        let mut free = 100_000;
        let left = [(); 3].map(|()| {
            let mut share = Share::default();
            while take(&mut share, &mut free) {}
            free
        });
        assert_eq!(left, [1000, 500, 250]);
    }

    #[test]
    fn container_that_deletes_what_it_writes_continues_next_to_an_endless_writer() {
        let mut free = 100_000;
        let [mut endless, mut neighbour] = [Share::default(); 2];
        while take(&mut endless, &mut free) {}

        for _ in 0..10_000 {
            assert!(take(&mut neighbour, &mut free));
            assert!(!take(&mut endless, &mut free));
            free += 10;
            assert!(!take(&mut endless, &mut free));
        }
    }
}
