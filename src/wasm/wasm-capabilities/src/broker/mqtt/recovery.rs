//! Empties the sessions that have no holder, since brokers do not move queued messages between sessions.
//!
//! Such a session is that of a killed replica, of a trigger that has changed, or of a stopped member of the same shared subscription.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    Client, Options,
    connection::{Connection, Ending},
    filter::Filter,
    ledger::{Ledger, Ownership},
    subscription::{SESSION_SECONDS, end_session},
};
use crate::{
    broker::{
        BrokerError, Inbox,
        sessions::{Assignment, Sessions},
        slots::Session,
    },
    keyvalue::{Backend, BackendError, Holder, Lease, RENEW_INTERVAL},
};

/// The delay before a session is tried again that has messages which can be neither handled nor parked.
const STUCK_DELAY: Duration = Duration::from_secs(60);
/// The same for a session that this replica's broker does not have.
const ABSENT_DELAY: Duration = Duration::from_secs(24 * 3600);
/// How long a vacant session is left to its holder's replacement. When a workload is scaled to zero, this replica stops meanwhile.
const VACANCY_DELAY: Duration = Duration::from_secs(2);
/// Every replica reads every lease, so the time between two searches grows with their number, up to [`RENEW_INTERVAL`].
const SEARCH_INTERVAL_PER_LEASE: Duration = Duration::from_millis(50);
const PROVISIONAL_SLOT: u16 = u16::MAX;

/// The state of recovery during one connection, or while the replica stands by.
pub(super) struct Recovery<'a> {
    pub sessions: &'a Sessions,
    options: &'a Options,
    filters: &'a [Filter],
    inboxes: &'a [Inbox],
    /// `None` for a subscription without sessions, and for a replica that stands by.
    pub own: Option<&'a Assignment>,
    /// The sessions that the search skips, by client ID.
    skipped: Mutex<BTreeMap<String, Skip>>,
    /// When each session was first seen without a holder, by client ID.
    vacant_since: Mutex<BTreeMap<String, Instant>>,
}

enum Skip {
    WhileDraining,
    Until(Instant),
}

enum Search {
    /// The replica is to continue in session 0.
    Reassigned,
    /// This replica has acquired the session.
    Abandoned(Box<Lease<Session>>),
    /// The number of leases that were read.
    Empty(usize),
}

/// The state of a session after an attempt to empty it.
#[derive(Clone, Copy)]
pub(super) enum Drained {
    Deleted,
    /// It has messages that can be neither handled nor parked.
    Stuck,
    /// It belongs to another workload, and this replica's broker does not have it.
    Absent,
}

impl Drained {
    /// Returns the delay before the client ID is to be tried again.
    fn delay(self) -> Duration {
        match self {
            Self::Deleted => RENEW_INTERVAL,
            Self::Stuck => STUCK_DELAY,
            Self::Absent => ABSENT_DELAY,
        }
    }
}

/// Leaves a session's waiting messages with the broker when it is dropped.
struct Revoking(Arc<Ledger>);

impl Drop for Revoking {
    fn drop(&mut self) {
        self.0.set_ownership(Ownership::Revoked);
    }
}

impl<'a> Recovery<'a> {
    pub fn new(
        sessions: &'a Sessions,
        options: &'a Options,
        filters: &'a [Filter],
        inboxes: &'a [Inbox],
        own: Option<&'a Assignment>,
    ) -> Self {
        Self { sessions, options, filters, inboxes, own, skipped: Mutex::default(), vacant_since: Mutex::default() }
    }

    /// Returns once the replica is to continue in session 0.
    pub async fn run(&self) {
        // Sessions drain concurrently, because one on a busy topic takes minutes. Each is boxed, so that a subscription without any
        // holds no memory for them.
        let mut drains = FuturesUnordered::<BoxFuture<'_, ()>>::new();
        let ids = &self.sessions.ids;
        let is_provisional_free = self.own.map_or(self.sessions.is_exclusive(), |own| own.client_id != ids.provisional);
        let mut has_provisional = ids.fixed.is_none() && is_provisional_free;
        loop {
            let changed = self.sessions.leases.watch.changed();
            let count = match alongside(&mut drains, self.search()).await {
                Ok(Search::Reassigned) => return,
                Ok(Search::Abandoned(lease)) => {
                    self.skipped.lock().insert(lease.key.clone(), Skip::WhileDraining);
                    drains.push(self.empty_abandoned(lease).boxed());
                    continue;
                }
                Ok(Search::Empty(count)) => u32::try_from(count).unwrap_or(u32::MAX),
                Err(_) => 0,
            };

            if std::mem::take(&mut has_provisional) {
                drains.push(self.empty_provisional().boxed());
            }
            alongside(&mut drains, sleep(RENEW_INTERVAL.min(SEARCH_INTERVAL_PER_LEASE * count))).await;
            alongside(&mut drains, changed).await;
        }
    }

    async fn empty_abandoned(&self, lease: Box<Lease<Session>>) {
        let delay = self.empty(&lease).await.map(Drained::delay).unwrap_or_else(|error| {
            // A new Pod may take any session of its subscription.
            if !error.is_takeover() {
                let message = format!("failed to drain an abandoned session on {}: {error}", self.options.url);
                self.inboxes[0].observer.warn("SessionRecoveryFailed", message);
            }
            RENEW_INTERVAL
        });
        self.skip(lease.key, delay);
    }

    /// This session rarely exists, and a broker may reject its ID, so a failure is retried only on the next connection.
    async fn empty_provisional(&self) {
        let Sessions { ids, store, template, .. } = self.sessions;
        // A replica that was interrupted has left a lease, by which the search has found the session.
        if self.skipped.lock().insert(ids.provisional.clone(), Skip::WhileDraining).is_some() {
            return;
        }

        let lease = Lease::absent(store, &ids.provisional, Session { slot: PROVISIONAL_SLOT, ..template.clone() });
        let delay = self.empty(&lease).await.map(Drained::delay).unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to drain a provisional MQTT session");
            RENEW_INTERVAL
        });
        self.skip(lease.key, delay);
    }

    /// Leaves a session to the search after `delay`.
    fn skip(&self, client_id: String, delay: Duration) {
        let until = Instant::now() + delay;
        self.skipped.lock().insert(client_id, Skip::Until(until));
        self.sessions.leases.watch.invalidate_at(until);
    }

    /// Looks for a session without a holder, and acquires it.
    async fn search(&self) -> Result<Search, BackendError> {
        let sessions = self.sessions;
        let Sessions { leases, ids, workload_store, .. } = sessions;
        if self.own.is_some_and(|own| own.client_id == ids.provisional) {
            ids.fetch_salt(&leases.backend).await?;
            return Ok(Search::Reassigned);
        }
        if self.own.is_some_and(|own| own.slot > 0)
            && let Some(client_id) = ids.of_slot(0)
        {
            let first = leases.get(&sessions.store, &client_id, Session::default()).await?;
            if self.is_available(&first) && sessions.claim(first, 0).await? {
                return Ok(Search::Reassigned);
            }
        }

        let mut candidates = leases.list::<Session>(workload_store).await?;
        let inherited = sessions.inherited.get_or_init(|| candidates.iter().map(|it| it.data.name.clone()).collect());
        if let Some(group) = &sessions.group_store {
            for store in leases.backend.list_keys(group, None).await?.keys.iter().filter(|it| *it != workload_store) {
                candidates.extend(leases.list(store).await?);
            }
        }

        let count = candidates.len();
        for lease in candidates.into_iter().filter(|lease| self.may_empty(lease, inherited)) {
            let is_superseded = lease.store == *workload_store && lease.data.revision != sessions.template.revision;
            let is_available = self.is_available(&lease) || is_superseded && lease.holder == Holder::Vacant;
            if is_available && leases.claim(&lease).await? {
                return Ok(Search::Abandoned(Box::new(lease)));
            }
        }
        Ok(Search::Empty(count))
    }

    /// Whether this replica has `lease`, or none has had it for [`VACANCY_DELAY`].
    fn is_available(&self, lease: &Lease<Session>) -> bool {
        let mut vacant_since = self.vacant_since.lock();
        if lease.holder != Holder::Vacant {
            vacant_since.remove(&lease.key);
            return lease.holder == Holder::Local;
        }

        let now = Instant::now();
        let available_at = *vacant_since.entry(lease.key.clone()).or_insert(now) + VACANCY_DELAY;
        if now < available_at {
            self.sessions.leases.watch.invalidate_at(available_at);
        }
        now >= available_at
    }

    /// Whether this subscription has the handlers for the messages of `lease`, and nothing needs the session to remain.
    fn may_empty(&self, lease: &Lease<Session>, inherited: &BTreeSet<String>) -> bool {
        let Sessions { template, siblings, workload_store, ids, leases, .. } = self.sessions;
        let session = &lease.data;
        let is_skipped = match self.skipped.lock().get(&lease.key) {
            Some(Skip::WhileDraining) => true,
            Some(Skip::Until(time)) if Instant::now() < *time => {
                leases.watch.invalidate_at(*time);
                true
            }
            Some(Skip::Until(_)) | None => false,
        };
        if is_skipped || self.own.is_some_and(|own| own.client_id == lease.key) {
            return false;
        }

        let has_same_filters = session.broker == template.broker && session.filters == template.filters;
        if lease.store != *workload_store {
            return has_same_filters;
        }
        if siblings.contains(&session.name) {
            return session.name == template.name && Some(&lease.key) != ids.of_slot(0).as_ref();
        }

        // A trigger that appeared after this replica started belongs to a later revision, whose Pod may be back soon.
        let is_obsolete = inherited.contains(&session.name) || lease.is_stale || lease.holder == Holder::Local;
        is_obsolete
            && (has_same_filters || session.broker == template.broker && session.component == template.component)
    }

    /// Handles the messages in a session, and deletes it.
    pub async fn empty(&self, lease: &Lease<Session>) -> Result<Drained, BrokerError> {
        let inbox = &self.inboxes[0];
        let options =
            Options { client_id: lease.key.clone(), session_seconds: SESSION_SECONDS, ..self.options.clone() };
        let client = Client::connect(&*inbox.host, &options).await?;
        let version = client.version;
        let is_resumed = client.accepted.is_resumed;
        if is_resumed && self.sessions.leases.is_in_outage() {
            let message = format!("the cluster's store is unavailable; draining another session on {}", options.url);
            inbox.observer.warn("SessionTakenOffline", message);
        }

        let ledger = Revoking(Ledger::new());
        let connection = Connection::new(&client, self.filters, self.inboxes, &ledger.0);
        let work = async {
            if !is_resumed {
                return Ok(Ending::Emptied);
            }
            if self.is_copy(&lease.data) {
                return Ok(connection.discard(&lease.data.filters).await);
            }
            tokio::select! {
                never = self.hold(lease) => match never {},
                ending = connection.drain(&lease.data.filters) => Ok(ending),
            }
        };
        if connection.run(client.socket, work).await? == Ending::Kept {
            return Ok(Drained::Stuck);
        }
        end_session(inbox, &options, version).await?;

        // The Pods of a DaemonSet can each have their own broker at one address, which then has the session.
        if !is_resumed && lease.store != self.sessions.workload_store {
            self.sessions.release(&lease.store).await;
            return Ok(Drained::Absent);
        }
        self.sessions.delete(&lease.store, &lease.key).await;
        Ok(Drained::Deleted)
    }

    /// Whether `session` remains from when every replica had one. While it is subscribed, each message is handled twice.
    fn is_copy(&self, session: &Session) -> bool {
        let is_numbered = (1..PROVISIONAL_SLOT).contains(&session.slot);
        self.sessions.is_exclusive() && session.name == self.sessions.template.name && is_numbered
    }

    /// Renews the lease on a session that this replica empties. It is unbound, so that it expires if the drain is cancelled.
    /// A provisional session gets one, so that another replica can finish.
    async fn hold(&self, abandoned: &Lease<Session>) -> Infallible {
        let leases = &self.sessions.leases;
        loop {
            if let Ok(lease) = leases.get(&abandoned.store, &abandoned.key, abandoned.data.clone()).await
                && lease.holder != Holder::Other
            {
                let _ = leases.claim(&lease).await;
            }
            sleep(RENEW_INTERVAL).await;
        }
    }
}

/// Awaits `future`, and runs `tasks` meanwhile.
async fn alongside<T>(tasks: &mut FuturesUnordered<BoxFuture<'_, ()>>, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        tokio::select! {
            output = &mut future => return output,
            Some(()) = tasks.next() => {}
        }
    }
}
