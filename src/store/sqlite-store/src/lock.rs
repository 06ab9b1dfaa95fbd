//! The write lock of a database, which makes transactions on different nodes queue instead of conflict.
//!
//! Only its holder commits, and a new leader commits nothing for [`read_lease::HONOURED_FOR`]. So the lock is also a lease: for a
//! while after a grant, the holder knows the latest version without a call.

use std::time::Duration;

use parking_lot::Mutex;
use sqlite_proto::{LOCK_TTL, LockTerms, TransactionId};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// The lock is contended if it has passed from one client to another within this time.
const CONTENTION_WINDOW: Duration = Duration::from_secs(1);

/// A first-in, first-out lock that expires unless its holder renews it.
#[derive(Default)]
pub(crate) struct WriteLock {
    state: Mutex<State>,
    /// Held by the first waiter.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Default)]
struct State {
    /// The holder and its expiry.
    holder: Option<(TransactionId, Instant)>,
    /// The latest release. A renewal that it has overtaken must not take the lock again.
    last_release: Option<TransactionId>,
    /// The client that held it last, and the time of the latest grant or extension.
    last_grant: Option<(u64, Instant)>,
    /// When it last passed between two clients that were both active.
    last_handover: Option<Instant>,
}

impl State {
    fn grant(&mut self, transaction: TransactionId, now: Instant) {
        let previous = self.last_grant.replace((transaction.client, now));
        if previous.is_some_and(|(client, at)| client != transaction.client && now < at + CONTENTION_WINDOW) {
            self.last_handover = Some(now);
        }
        self.holder = Some((transaction, now + LOCK_TTL));
    }
}

impl WriteLock {
    /// Takes the lock if that needs no waiting.
    pub fn try_acquire(&self, transaction: TransactionId) -> bool {
        match self.holder() {
            // This is a retry.
            Some(holder) if holder == transaction => return self.take(transaction).is_ok(),
            // The client's release of its previous transaction is still on its way.
            Some(holder) if transaction.covers(holder) => self.release(holder),
            _ => {}
        }
        self.queue.try_lock().is_ok() && self.take(transaction).is_ok()
    }

    /// Waits for the lock. Cancel safe.
    pub async fn acquire(&self, transaction: TransactionId) {
        let _first = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            let Err(expiry) = self.take(transaction) else { return };
            let _ = timeout_at(expiry, released).await;
        }
    }

    /// Extends the lock, or takes it if it is free. Returns the terms on which `transaction` then holds it.
    pub fn renew(&self, transaction: TransactionId) -> Option<LockTerms> {
        let is_released = self.state.lock().last_release.is_some_and(|released| released.covers(transaction));
        if is_released || self.take(transaction).is_err() {
            return None;
        }

        let was_handed_over = self.state.lock().last_handover.is_some_and(|at| at.elapsed() < CONTENTION_WINDOW);
        let lease_micros = read_lease::DURATION.as_micros().try_into().unwrap_or(0);
        Some(LockTerms { lease_micros, is_contended: was_handed_over || self.queue.try_lock().is_err() })
    }

    /// Passes the lock to a commit. Returns `false` if another client, or a later transaction, holds it.
    pub fn pass_to(&self, commit: TransactionId) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        let is_available = state.holder.is_none_or(|(holder, expiry)| commit.covers(holder) || expiry <= now);
        if is_available {
            state.grant(commit, now);
        }
        is_available
    }

    /// Releases the lock if `transaction`, or an earlier one of its client, holds it.
    pub fn release(&self, transaction: TransactionId) {
        let mut state = self.state.lock();
        if state.holder.take_if(|(holder, _)| transaction.covers(*holder)).is_some() {
            state.last_release = Some(transaction);
            self.released.notify_waiters();
        }
    }

    pub fn holder(&self) -> Option<TransactionId> {
        self.state.lock().holder.filter(|(_, expiry)| *expiry > Instant::now()).map(|(holder, _)| holder)
    }

    /// Fails with the expiry of another holder.
    fn take(&self, transaction: TransactionId) -> Result<(), Instant> {
        let mut state = self.state.lock();
        let now = Instant::now();
        match state.holder {
            Some((holder, expiry)) if holder != transaction && expiry > now => Err(expiry),
            _ => {
                state.grant(transaction, now);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn id(client: u64, sequence: u64) -> TransactionId {
        TransactionId { client, sequence }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_expires_unless_it_is_renewed() {
        let lock = WriteLock::default();
        let started = Instant::now();
        assert!(lock.try_acquire(id(1, 1)));
        tokio::time::advance(LOCK_TTL / 2).await;
        lock.renew(id(1, 1));

        lock.acquire(id(2, 1)).await;
        assert_eq!(started.elapsed(), LOCK_TTL / 2 + LOCK_TTL);
    }

    #[tokio::test(start_paused = true)]
    async fn next_transaction_of_the_holder_queues_behind_other_clients() {
        let lock = WriteLock::default();
        assert!(lock.try_acquire(id(1, 1)));
        let mut waiter = pin!(lock.acquire(id(2, 1)));
        assert!(waiter.as_mut().now_or_never().is_none());

        assert!(!lock.try_acquire(id(1, 2)));
        assert!(waiter.now_or_never().is_some());
        assert_eq!(lock.holder(), Some(id(2, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn lock_is_contended_while_another_client_waits_and_for_a_while_after_a_handover() {
        let lock = WriteLock::default();
        let is_contended = |transaction| lock.renew(transaction).map(|terms| terms.is_contended);
        assert_eq!(is_contended(id(1, 1)), Some(false));

        let mut waiter = pin!(lock.acquire(id(2, 1)));
        assert!(waiter.as_mut().now_or_never().is_none());
        assert_eq!(is_contended(id(1, 1)), Some(true));
        assert_eq!(is_contended(id(2, 1)), None);

        lock.release(id(1, 1));
        waiter.await;
        assert_eq!(is_contended(id(2, 1)), Some(true));
        tokio::time::advance(CONTENTION_WINDOW).await;
        assert_eq!(is_contended(id(2, 1)), Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_later_commit_of_the_holder_gets_the_lock() {
        let lock = WriteLock::default();
        assert!(lock.try_acquire(id(1, 2)));
        assert!(!lock.pass_to(id(2, 9)));
        assert!(!lock.pass_to(id(1, 1)));
        assert!(lock.pass_to(id(1, 3)));
        assert_eq!(lock.holder(), Some(id(1, 3)));
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_messages_do_not_change_the_holder() {
        let lock = WriteLock::default();
        assert!(lock.try_acquire(id(1, 1)));
        lock.release(id(1, 1));
        lock.renew(id(1, 1));
        assert_eq!(lock.holder(), None);

        assert!(lock.try_acquire(id(1, 2)));
        lock.release(id(1, 1));
        assert_eq!(lock.holder(), Some(id(1, 2)));
    }
}
