//! Assigns a workload's sessions to its replicas, with leases in the cluster's key-value store. [`super::slots`] has the rules.
//!
//! ```text
//! store                  key         value
//! mqtt/namespace         salt        random text; see `client_ids`
//! mqtt/sessions/DIGEST   CLIENT_ID   a lease on a Session; one store for each workload's container and fixed client ID
//! mqtt/groups/DIGEST     STORE       empty; the stores that have sessions in one shared subscription
//! ```
//!
//! Without the store, a replica keeps the session that it last had, or else uses session 0.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Observer, Replica,
    client_ids::ClientIds,
    slots::{self, Candidate, Session, Sharing},
};
use crate::{
    ContainerContext,
    keyvalue::{Backend, BackendError, Holder, Lease, Leases, RELEASE_TIMEOUT, RENEW_INTERVAL},
};

/// How long the store is unavailable before a replica uses another's session. It covers a failover and a restart of the server.
pub(super) const OUTAGE_DELAY: Duration = Duration::from_secs(15);
/// How long a replica that knows its client ID waits for the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a subscription that select its sessions.
pub(super) struct Settings<'a> {
    pub replica: &'a Replica,
    /// The lease data, apart from the slot.
    pub session: Session,
    /// The names of the container's subscriptions that have sessions.
    pub siblings: Vec<String>,
    /// The client ID that the user has set.
    pub fixed_id: Option<&'a str>,
    pub provisional_id: String,
    /// The filter, if it is that of a shared subscription.
    pub group: Option<&'a str>,
    pub sharing: Sharing,
}

pub(super) struct Sessions {
    pub leases: Leases,
    pub ids: ClientIds,
    /// The store of the container's sessions that have no fixed client ID.
    pub workload_store: String,
    /// The store of this subscription's sessions.
    pub store: String,
    pub group_store: Option<String>,
    pub template: Session,
    pub siblings: Vec<String>,
    pub sharing: Sharing,
    /// The names of the container's sessions when this replica first listed them.
    pub inherited: OnceLock<BTreeSet<String>>,
    pub has_subscribed: AtomicBool,
    /// When another client last took over this replica's session during an outage of the store.
    pub evicted_offline_at: Mutex<Option<Instant>>,
}

/// The session that a replica uses.
#[derive(Clone)]
pub(super) struct Assignment {
    pub client_id: String,
    pub slot: u16,
    /// The filters of an earlier revision, to which the session may still be subscribed.
    pub stale_filters: Vec<String>,
    /// Whether the store has just recorded the assignment.
    pub is_confirmed: bool,
}

pub(super) enum Acquired {
    Session(Assignment),
    /// `is_covered` means that another replica is subscribed.
    StandBy {
        is_covered: bool,
    },
}

impl Sessions {
    pub fn new(context: &ContainerContext<'_>, settings: Settings<'_>) -> Self {
        let Settings { replica, session, siblings, fixed_id, provisional_id, group, sharing } = settings;
        let store_of = |replica: &Replica| store_name("sessions", &[&replica.workload, &replica.consumer()]);
        let workload_store = store_of(replica);
        // Each Pod of a StatefulSet has its own store. A session that they take in turn is that of the first Pod.
        let owner = match sharing {
            Sharing::SessionPerReplica => workload_store.clone(),
            Sharing::Takeover | Sharing::Handover => store_of(&replica.first()),
        };
        // The Pods of a DaemonSet may each have their own broker, at one address.
        let node = replica.node.as_deref().unwrap_or_default();
        let holder = format!("{}/{}/{}", context.pod_name, replica.container, session.name);
        Self {
            leases: Leases::new(context, holder, &replica.container, replica.clock.clone()),
            ids: ClientIds::new(context, format!("{owner} {}", session.name), fixed_id, provisional_id),
            store: fixed_id.map_or(owner, |id| store_name("sessions", &[&session.broker, id, node])),
            workload_store,
            group_store: group.map(|filter| store_name("groups", &[&session.broker, filter])),
            template: session,
            siblings,
            sharing,
            inherited: OnceLock::new(),
            has_subscribed: AtomicBool::new(false),
            evicted_offline_at: Mutex::default(),
        }
    }

    /// Whether session 0 is the only one.
    pub fn is_exclusive(&self) -> bool {
        self.sharing != Sharing::SessionPerReplica
    }

    /// Chooses a session. This also works without the store.
    pub async fn acquire(&self) -> Acquired {
        self.ids.load_salt();
        let limit = if self.ids.of_slot(0).is_some() { STORE_TIMEOUT } else { Duration::MAX };
        if let Ok(Ok(acquired)) = timeout(limit, self.try_acquire()).await {
            self.record_slot(if let Acquired::Session(own) = &acquired { own.slot } else { 0 }).await;
            return acquired;
        }

        let slot = if self.is_exclusive() { 0 } else { self.ids.recorded_slot(&self.leases.holder) };
        let client_id = self.ids.of_slot(slot).unwrap_or_else(|| self.ids.provisional.clone());
        Acquired::Session(Assignment { client_id, slot, stale_filters: Vec::new(), is_confirmed: false })
    }

    /// Waits until this replica has a session. Without the store, it takes one at `yield_until`, or else after [`OUTAGE_DELAY`],
    /// because the holder may be dead.
    pub async fn stand_by(&self, observer: &dyn Observer, mut yield_until: Option<Instant>) -> Assignment {
        let mut is_reported = false;
        loop {
            let changed = self.leases.watch.changed();
            let started_at = Instant::now();
            match self.acquire().await {
                Acquired::Session(own) => {
                    let deadline = *yield_until.get_or_insert(started_at + OUTAGE_DELAY);
                    if own.is_confirmed || Instant::now() >= deadline {
                        return own;
                    }
                    self.leases.watch.invalidate_at(deadline);
                }
                Acquired::StandBy { is_covered } => {
                    yield_until = None;
                    if is_covered && !std::mem::replace(&mut is_reported, true) {
                        self.has_subscribed.store(true, Ordering::Relaxed);
                        observer.standing_by();
                    }
                }
            }
            changed.await;
        }
    }

    /// Sets the session that [`Self::acquire`] returns without the store.
    pub async fn record_slot(&self, slot: u16) {
        self.ids.record_slot(&self.leases.holder, slot).await;
    }

    async fn try_acquire(&self) -> Result<Acquired, BackendError> {
        self.ids.fetch_salt(&self.leases.backend).await?;
        self.join_group().await?;
        loop {
            let mut leases = self.leases.list::<Session>(&self.store).await?;
            // Only the lease of a connected replica is bound or renewed, so that one which cannot reach the broker loses it.
            for lease in leases.iter().filter(|lease| lease.holder == Holder::Local && lease.is_bound) {
                // A full store rejects this, and the next attempt to connect repeats it.
                let _ = self.leases.claim(lease).await;
            }

            leases.retain(|lease| Some(&lease.key) == self.ids.of_slot(lease.data.slot).as_ref());
            leases.retain(|lease| lease.data.slot == 0 || !self.is_exclusive());
            let candidate = Candidate {
                revision: &self.template.revision,
                broker: &self.template.broker,
                has_subscribed: self.has_subscribed.load(Ordering::Relaxed),
                sharing: self.sharing,
            };
            let choice = slots::choose(candidate, &leases).and_then(|slot| Some((slot, self.ids.of_slot(slot)?)));
            let Some((slot, client_id)) = choice else {
                return Ok(Acquired::StandBy { is_covered: leases.iter().any(|lease| lease.data.is_subscribed) });
            };

            let lease = match leases.into_iter().find(|lease| lease.key == client_id) {
                Some(lease) => lease,
                None => self.leases.get(&self.store, &client_id, Session::default()).await?,
            };
            let mut stale_filters = lease.data.filters.clone();
            stale_filters.retain(|filter| !self.template.filters.contains(filter));

            let was_created_meanwhile =
                lease.holder == Holder::Other && lease.data.revision == candidate.revision && !lease.is_stale;
            if lease.holder == Holder::Local || !was_created_meanwhile && self.claim(lease, slot).await? {
                return Ok(Acquired::Session(Assignment { client_id, slot, stale_filters, is_confirmed: true }));
            }
        }
    }

    /// Returns whether another replica has acquired the session.
    pub async fn is_taken(&self, own: &Assignment) -> bool {
        let lease = timeout(STORE_TIMEOUT, self.leases.get(&self.store, &own.client_id, Session::default())).await;
        matches!(lease, Ok(Ok(lease)) if lease.holder == Holder::Other)
    }

    /// Waits until another replica has acquired the session.
    pub async fn taken(&self, own: &Assignment) {
        loop {
            let changed = self.leases.watch.changed();
            if self.is_taken(own).await {
                return;
            }
            changed.await;
        }
    }

    /// Holds the lease on a session to which this replica is connected, starting after `delay`.
    pub async fn hold(&self, own: &Assignment, is_subscribed: bool, delay: Duration) -> Infallible {
        sleep(delay).await;
        let mut reclaim_at = None;
        loop {
            let changed = self.leases.watch.changed();
            if let Err(error) = self.renew(own, is_subscribed, &mut reclaim_at).await {
                tracing::debug!(%error, "failed to renew the lease on a session");
            }
            changed.await;
        }
    }

    async fn renew(
        &self,
        own: &Assignment,
        is_subscribed: bool,
        reclaim_at: &mut Option<Instant>,
    ) -> Result<(), BackendError> {
        if own.client_id == self.ids.provisional {
            return Ok(());
        }
        let lease = self.leases.get(&self.store, &own.client_id, Session::default()).await?;

        // A new Pod that has acquired the session gets some time to connect. If it cannot, this replica takes the lease back.
        let now = Instant::now();
        let is_contested = lease.holder == Holder::Other && !lease.data.is_subscribed;
        *reclaim_at = is_contested.then(|| reclaim_at.unwrap_or(now + RENEW_INTERVAL));
        if let Some(time) = reclaim_at.filter(|time| now < *time) {
            self.leases.watch.invalidate_at(time);
        } else if lease.holder != Holder::Other || is_contested {
            let unsubscribed = if is_subscribed { own.stale_filters.as_slice() } else { &[] };
            self.leases.hold(&self.with_own_data(lease, own.slot, unsubscribed, is_subscribed)).await?;
        }
        if own.is_confirmed { Ok(()) } else { self.join_group().await }
    }

    async fn join_group(&self) -> Result<(), BackendError> {
        match &self.group_store {
            Some(group) if !self.leases.backend.exists(group, &self.store).await? => {
                self.leases.backend.set(group, &self.store, Vec::new()).await
            }
            _ => Ok(()),
        }
    }

    /// Deletes the lease of a session that has ended.
    pub async fn delete(&self, store: &str, client_id: &str) {
        let delete = async { self.leases.delete(&self.leases.get(store, client_id, Session::default()).await?).await };
        let _ = timeout(RELEASE_TIMEOUT, delete).await;
    }

    /// Releases this subscription's leases in `store`.
    pub async fn release(&self, store: &str) {
        let release = async {
            for mut lease in self.leases.list::<Session>(store).await? {
                // A renewal that was cancelled can still be applied.
                while lease.holder == Holder::Local && !self.leases.release(&lease).await? {
                    lease = self.leases.get(store, &lease.key, Session::default()).await?;
                }
            }
            Ok::<(), BackendError>(())
        };
        let _ = timeout(RELEASE_TIMEOUT, release).await;
    }

    /// Acquires one of this subscription's sessions.
    pub async fn claim(&self, lease: Lease<Session>, slot: u16) -> Result<bool, BackendError> {
        self.leases.claim(&self.with_own_data(lease, slot, &[], false)).await
    }

    /// Replaces the data of `lease`. It keeps the previous filters, apart from the `unsubscribed` ones.
    fn with_own_data(
        &self,
        mut lease: Lease<Session>,
        slot: u16,
        unsubscribed: &[String],
        is_subscribed: bool,
    ) -> Lease<Session> {
        let previous = std::mem::replace(&mut lease.data, Session { slot, is_subscribed, ..self.template.clone() });
        let is_stale = |filter: &String| !self.template.filters.contains(filter) && !unsubscribed.contains(filter);
        lease.data.filters.extend(previous.filters.into_iter().filter(is_stale));
        lease
    }
}

/// A guest cannot open a store whose name has a slash.
fn store_name(kind: &str, parts: &[&str]) -> String {
    format!("mqtt/{kind}/{}", hex::encode(&Sha256::digest(parts.join("\0"))[..16]))
}
