//! The write lock of a database, which makes transactions on different nodes queue instead of conflict.

use parking_lot::Mutex;
use sqlite_proto::{LOCK_TTL, TransactionId};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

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

    /// Extends the lock, or takes it if it is free.
    pub fn renew(&self, transaction: TransactionId) {
        let is_released = self.state.lock().last_release.is_some_and(|released| released.covers(transaction));
        if !is_released {
            // If another transaction has the lock, one of the two commits will fail.
            let _ = self.take(transaction);
        }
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
                state.holder = Some((transaction, now + LOCK_TTL));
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
