//! The task that drives a [`Tenure`]: it sends the groups, and renews and releases the lock.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::OptionFuture;
use read_lease::uptime;
use sqlite_proto::{Call, LOCK_TTL, Page, Write};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use crate::{
    Database, Error,
    group::Pages,
    tenure::{Step, Tenure},
};

/// A lock survives one lost renewal.
const RENEW_INTERVAL: Duration = LOCK_TTL.checked_div(3).expect("the divisor is not zero");
/// After a group has exceeded a quota, transactions commit one by one for this long, so that only those fail that do not fit.
const UNGROUPED_PERIOD: Duration = Duration::from_secs(10);

/// Ends the tenure when it is dropped. It runs on the runtime of one transaction, which can shut down while others remain.
pub(crate) struct Committer(pub Arc<Database>);

impl Committer {
    pub async fn run(self) {
        let needs_unlock = tokio::select! {
            needs_unlock = self.commit_groups() => needs_unlock,
            never = self.renew() => match never {},
        };

        // The next tenure need not wait for the unlock, because its lock has a later ID.
        let database = self.0.clone();
        let latest = database.state.lock().transaction;
        drop(self);
        if needs_unlock {
            database.rpc.notify(Call::Unlock(latest), LOCK_TTL).await;
        }
    }

    /// Returns whether the servers may still hold the lock.
    async fn commit_groups(&self) -> bool {
        let database = &self.0;
        loop {
            let now = uptime();
            let has_waiters = database.waiters.load(Ordering::Relaxed) > 0;
            let step = database.state.lock().tenure.as_mut().map(|tenure| tenure.step(now, has_waiters));

            match step.expect("only the committer ends a tenure") {
                Step::Wait(deadline) => tokio::select! {
                    () = database.wake_committer.notified() => {}
                    Some(()) = OptionFuture::from(deadline.map(|deadline| sleep(deadline - now))) => {}
                },
                Step::Commit { base_version, pages, size, keeps_lock } => {
                    database.tenure_changed.notify_waiters();
                    self.commit(base_version, &pages, size, keeps_lock).await;
                    database.tenure_changed.notify_waiters();
                }
                Step::End { needs_unlock } => return needs_unlock,
            }
        }
    }

    async fn commit(&self, base_version: u64, pages: &Pages, size: u64, keeps_lock: bool) {
        let database = &self.0;
        let pages = pages.iter().map(|(number, data)| Page { number: *number, data: data.clone() }).collect();
        let transaction = database.state.lock().next_transaction();

        let sent_at = uptime();
        let result = database.commit(Write { transaction, base_version, size, part: 0, pages, keeps_lock }).await;

        let now = uptime();
        let mut state = database.state.lock();
        if matches!(result, Err(Error::Full(_))) {
            state.ungrouped_until = now + UNGROUPED_PERIOD;
        }
        let tenure = state.tenure.as_mut().expect("only the committer ends a tenure");
        match result {
            Ok((version, terms)) => tenure.acknowledge(transaction, version, terms, sent_at, now),
            Err(error) => tenure.fail(error),
        }
    }

    async fn renew(&self) -> Infallible {
        let mut ticks = interval_at(Instant::now() + RENEW_INTERVAL, RENEW_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let lock = self.0.state.lock().tenure.as_ref().and_then(Tenure::held_lock);
            if let Some(lock) = lock {
                self.0.rpc.notify(Call::Renew(lock), LOCK_TTL).await;
            }
        }
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        self.0.state.lock().tenure = None;
        self.0.tenure_changed.notify_waiters();
    }
}
