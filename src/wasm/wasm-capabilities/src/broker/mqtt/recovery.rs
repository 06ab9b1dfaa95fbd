//! Empties the sessions that have no holder, since brokers do not move queued messages between sessions.
//!
//! Such a session is that of a killed replica, of a trigger that has changed, or of a stopped member of the same shared subscription.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    Client, Options,
    connection::{Connection, Ending},
    filter::Filter,
    ledger::{Ledger, Ownership},
    sessions::{Assignment, Sessions},
    slots::Session,
    subscription::{HANDOVER_INTERVAL, SESSION_SECONDS, end_session},
};
use crate::{
    broker::{BrokerError, Inbox},
    keyvalue::{Backend, BackendError, Holder, Lease, RENEW_INTERVAL},
};

/// The delay before a session is tried again that has messages which can be neither handled nor parked.
const STUCK_DELAY: Duration = Duration::from_secs(60);
/// The same for a session that this replica's broker does not have.
const ABSENT_DELAY: Duration = Duration::from_secs(24 * 3600);

/// The state of recovery during one connection.
pub(super) struct Recovery<'a> {
    sessions: &'a Sessions,
    options: &'a Options,
    filters: &'a [Filter],
    inboxes: &'a [Inbox],
    /// `None` for a subscription without sessions.
    own: Option<&'a Assignment>,
    /// By client ID.
    postponed: BTreeMap<String, Instant>,
}

enum Search {
    /// The replica is to continue in session 0.
    Reassigned,
    /// This replica has acquired the session.
    Abandoned(Box<Lease<Session>>),
    /// `is_expected` means that an earlier revision is about to abandon a session.
    Empty { is_expected: bool },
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
        Self { sessions, options, filters, inboxes, own, postponed: BTreeMap::new() }
    }

    /// Returns once the replica is to continue in session 0.
    pub async fn run(mut self) {
        let ids = &self.sessions.ids;
        let mut has_provisional = ids.fixed.is_none() && self.own.is_some_and(|own| own.client_id != ids.provisional);
        loop {
            let mut delay = RENEW_INTERVAL;
            match self.search().await {
                Ok(Search::Reassigned) => return,
                Ok(Search::Abandoned(lease)) => match self.empty(&lease).await {
                    Ok(()) => continue,
                    Err(error) => {
                        let message = format!("failed to drain an abandoned session on {}: {error}", self.options.url);
                        self.inboxes[0].observer.warn("SessionRecoveryFailed", message);
                    }
                },
                Ok(Search::Empty { is_expected: true }) => delay = HANDOVER_INTERVAL,
                Ok(Search::Empty { .. }) | Err(_) => {}
            }

            // It rarely exists, and a broker may reject its ID, so a failure is retried only on the next connection.
            if std::mem::take(&mut has_provisional) {
                let session = Session { slot: u16::MAX, ..self.sessions.template.clone() };
                if let Err(error) = self.empty(&Lease::absent(&self.sessions.store, &ids.provisional, session)).await {
                    tracing::debug!(%error, "failed to drain a provisional MQTT session");
                }
            }
            sleep(delay).await;
        }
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
            if first.holder != Holder::Other && sessions.claim(first, 0, &[], false).await? {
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

        let mut is_expected = false;
        for lease in candidates.into_iter().filter(|lease| self.may_empty(lease, inherited)) {
            if lease.holder == Holder::Other {
                is_expected |= lease.store == *workload_store && lease.data.revision != sessions.template.revision;
            } else if leases.claim(&lease).await? {
                return Ok(Search::Abandoned(Box::new(lease)));
            }
        }
        Ok(Search::Empty { is_expected })
    }

    /// Whether this subscription has the handlers for the messages of `lease`, and nothing needs the session to remain.
    fn may_empty(&self, lease: &Lease<Session>, inherited: &BTreeSet<String>) -> bool {
        let Sessions { template, siblings, workload_store, ids, .. } = self.sessions;
        let session = &lease.data;
        let is_postponed = self.postponed.get(&lease.key).is_some_and(|until| Instant::now() < *until);
        if is_postponed || self.own.is_some_and(|own| own.client_id == lease.key) {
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
    async fn empty(&mut self, lease: &Lease<Session>) -> Result<(), BrokerError> {
        let inbox = &self.inboxes[0];
        let options =
            Options { client_id: lease.key.clone(), session_seconds: SESSION_SECONDS, ..self.options.clone() };
        let client = Client::connect(&*inbox.host, &options).await?;
        let version = client.version;
        let is_resumed = client.accepted.is_resumed;

        let ledger = Revoking(Ledger::new());
        let connection = Connection::new(&client, self.filters, self.inboxes, &ledger.0);
        let work = async {
            let hold = async { if is_resumed { self.hold(lease).await } else { pending().await } };
            tokio::select! {
                never = hold => match never {},
                ending = connection.empty(&lease.data.filters) => Ok(ending),
            }
        };
        // Boxed, because it is rare and every subscription would hold its memory.
        if Box::pin(connection.run(client.socket, work)).await? == Ending::Kept {
            self.postponed.insert(lease.key.clone(), Instant::now() + STUCK_DELAY);
            return Ok(());
        }
        end_session(inbox, &options, version).await?;

        // The Pods of a DaemonSet can each have their own broker at one address, which then has the session.
        if !is_resumed && lease.store != self.sessions.workload_store {
            self.postponed.insert(lease.key.clone(), Instant::now() + ABSENT_DELAY);
            self.sessions.release(&lease.store).await;
        } else {
            self.sessions.delete(&lease.store, &lease.key).await;
        }
        Ok(())
    }

    /// Renews the lease on a session that this replica empties. A provisional session gets one, so that another replica can finish.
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
