//! An MQTT subscription that loses no message of QoS 1 or 2.
//!
//! The broker keeps unacknowledged messages in a persistent session, which belongs to the workload. A replica holds one session or
//! stands by (`sessions`), and empties those that have no holder (`recovery`).

use std::{
    convert::Infallible,
    fmt,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use spin_app::MqttSource;
use tokio::time::Instant;

use super::{
    Client, Options,
    connection::{Connection, Ending},
    filter::Filter,
    ledger::{Ledger, Ownership},
    packet::Version,
    recovery::Recovery,
    uplink::Uplink,
};
use crate::{
    ContainerContext,
    broker::{
        BrokerError, Inbox, Replica,
        client_ids::client_id,
        sessions::{Acquired, Assignment, Sessions, Settings},
        slots::{Session, Sharing},
    },
    keyvalue::RENEW_INTERVAL,
};

/// Outlasts a site's holiday, or a scale to zero over a weekend.
pub(super) const SESSION_SECONDS: u32 = 7 * 24 * 3600;
/// A replica without a lease yields for this long to a client that keeps evicting it.
const YIELD_DURATION: Duration = Duration::from_secs(120);
const EVICTIONS_MAX: u32 = 3;
/// A connection that lasted this long was not contested.
const CONTESTED_WITHIN: Duration = Duration::from_secs(15);

/// The validated settings of the triggers that share one connection.
pub(in crate::broker) struct Triggers {
    options: Options,
    filters: Vec<Filter>,
    component: String,
    /// The position of the first trigger among the container's subscriptions.
    index: usize,
    /// Stays the same when other triggers are added or removed.
    name: String,
    sharing: Sharing,
}

pub(in crate::broker) struct Subscription {
    options: Options,
    filters: Vec<Filter>,
    sessions: Sessions,
    /// Whether the connection needs a lease, because it has a persistent session or is the only one.
    is_leased: bool,
    /// Set if the client ID is fixed.
    uplink: Option<Arc<Uplink>>,
    /// The client ID and the ledger of the latest connection.
    current: Mutex<Option<(String, Arc<Ledger>)>>,
    /// The consecutive connections without a confirmed lease that the broker has closed soon.
    evictions: AtomicU32,
}

impl Triggers {
    /// Adds a trigger to `all`, and returns the index of its connection. `index` is its position among the container's subscriptions.
    pub fn add(
        all: &mut Vec<Self>,
        source: &MqttSource,
        component: &str,
        index: usize,
        replica: &Replica,
    ) -> Result<usize, BrokerError> {
        let MqttSource { address, username, password, keep_alive_interval, topic, qos } = source;
        let filter = Filter::new(topic, qos)?;
        let mut options = Options::new(address, username, password)?;
        if !keep_alive_interval.is_empty() {
            options.keep_alive_seconds = super::parse_seconds("keep_alive_interval", keep_alive_interval)?;
        }

        let is_fixed = options.fixed_id().is_some();
        let is_clean = options.url.parameter("clean_session") == Some("true");
        let sharing = if !is_fixed && (filter.is_shared() || replica.has_own_copy) {
            Sharing::SessionPerReplica
        } else if is_fixed || is_clean || filter.qos == 0 {
            // A handover needs a queue at the broker, and a second client ID with which the next holder checks its settings.
            Sharing::Takeover
        } else {
            Sharing::Handover
        };
        // With QoS 0, the session keeps the subscription in place during a takeover.
        if !is_clean && (filter.qos > 0 || sharing == Sharing::Takeover && !is_fixed) {
            options.session_seconds = SESSION_SECONDS;
        }

        if let Some(position) = all.iter().position(|other| other.options.is_same_client(&options)) {
            let other = &mut all[position];
            if !other.options.has_same_credentials(&options) {
                return Err(BrokerError::Invalid("triggers with one client_id need the same credentials".to_owned()));
            }
            other.options.session_seconds = other.options.session_seconds.max(options.session_seconds);
            other.filters.push(filter);
            return Ok(position);
        }

        let twins = all.iter().filter(|other| other.component == component && other.filters[0].text == *topic).count();
        // A clean connection must not discard the session that the trigger had before.
        let prefix = if is_clean { "clean " } else { "" };
        let name = options.fixed_id().map_or_else(|| format!("{prefix}{component} {twins} {topic}"), str::to_owned);
        all.push(Self { options, filters: vec![filter], component: component.to_owned(), index, name, sharing });
        Ok(all.len() - 1)
    }

    fn is_leased(&self) -> bool {
        self.options.session_seconds > 0 || self.sharing != Sharing::SessionPerReplica
    }

    pub fn into_subscriptions(all: Vec<Self>, replica: &Replica, context: &ContainerContext<'_>) -> Vec<Subscription> {
        let has_slots = |triggers: &&Self| triggers.is_leased() && triggers.options.fixed_id().is_none();
        let siblings: Vec<_> = all.iter().filter(has_slots).map(|triggers| triggers.name.clone()).collect();

        let subscription = |triggers: Self| {
            let is_leased = triggers.is_leased();
            let Self { options, filters, component, index, name, sharing } = triggers;
            let first = &filters[0];
            let pod = format!("{}/{}/{}", context.namespace, context.pod_name, replica.container);
            let session = Session {
                name,
                revision: replica.revision.clone(),
                broker: options.url.to_string(),
                component,
                filters: filters.iter().map(|filter| filter.text.clone()).collect(),
                ..Session::default()
            };
            let settings = Settings {
                replica,
                session,
                siblings: siblings.clone(),
                fixed_id: options.fixed_id(),
                // Earlier releases used this ID for every session, so an upgrade finds their queues.
                provisional_id: client_id(&format!("{pod}/{index} {}", first.text)),
                group: (filters.len() == 1 && first.is_shared()).then_some(first.text.as_str()),
                sharing,
            };
            Subscription {
                sessions: Sessions::new(context, settings),
                is_leased,
                uplink: Uplink::register(context.scratch_dir, &options),
                options,
                filters,
                current: Mutex::default(),
                evictions: AtomicU32::new(0),
            }
        };
        all.into_iter().map(subscription).collect()
    }
}

impl Subscription {
    /// `inboxes` has one entry for each trigger.
    pub async fn run(&self, inboxes: &[Inbox]) -> Result<(), BrokerError> {
        let Inbox { stop, observer, .. } = &inboxes[0];
        while let Some(own) = stop.run_until_cancelled(self.acquire(inboxes)).await.transpose()? {
            let ledger = self.ledger(&own.client_id);
            let started_at = Instant::now();
            let Err(error) = self.serve(&own, &ledger, inboxes).await else { continue };
            let is_evicted = !own.is_confirmed && error.is_takeover() && started_at.elapsed() < CONTESTED_WITHIN;

            // A broker closes a connection when another has the same client ID, and then sends that one the waiting messages.
            ledger.set_ownership(Ownership::InDoubt);
            if error.is_takeover() && self.sessions.leases.is_in_outage() {
                *self.sessions.evicted_offline_at.lock() = Some(Instant::now());
            }
            if self.is_leased && !observer.has_successor() && self.sessions.is_taken(&own).await {
                ledger.set_ownership(Ownership::Revoked);
                // The Pod that has the lease may be unable to connect as well, so this must not hide a failure.
                if self.sessions.has_subscribed.load(Ordering::Relaxed) && error.is_takeover() {
                    continue;
                }
            }

            let evictions = if is_evicted { self.evictions.load(Ordering::Relaxed).saturating_add(1) } else { 0 };
            self.evictions.store(evictions, Ordering::Relaxed);
            let is_revoked = observer.has_successor() || evictions >= EVICTIONS_MAX;
            ledger.set_ownership(if is_revoked { Ownership::Revoked } else { Ownership::Assigned });
            return Err(error);
        }
        Ok(())
    }

    /// Leaves the waiting messages and the sessions to other replicas.
    pub async fn release(&self, has_successor: bool) {
        if let Some((_, ledger)) = &*self.current.lock() {
            ledger.set_ownership(Ownership::Revoked);
        }
        if self.is_leased && !has_successor {
            self.sessions.release(&self.sessions.store).await;
        }
    }

    /// Waits until this replica has a session.
    async fn acquire(&self, inboxes: &[Inbox]) -> Result<Assignment, BrokerError> {
        let sessions = &self.sessions;
        if !self.is_leased {
            let client_id = sessions.ids.provisional.clone();
            return Ok(Assignment { client_id, slot: 0, stale_filters: Vec::new(), is_confirmed: true });
        }

        let is_contested = self.evictions.load(Ordering::Relaxed) >= EVICTIONS_MAX;
        match sessions.acquire().await {
            Acquired::Session(own) if own.is_confirmed || !is_contested => return Ok(own),
            // Boxed, because the only replica of a workload would hold its memory too.
            Acquired::StandBy { .. } if sessions.sharing == Sharing::Handover => {
                Box::pin(self.check(&inboxes[0])).await?
            }
            Acquired::Session(_) | Acquired::StandBy { .. } => {}
        }

        // The Pod may have sessions from an earlier revision, which no other replica can see.
        let recover = async {
            Box::pin(Recovery::new(sessions, &self.options, &self.filters, inboxes, None).run()).await;
            pending().await
        };
        let yield_until = is_contested.then(|| Instant::now() + YIELD_DURATION);
        tokio::select! {
            own = sessions.stand_by(&*inboxes[0].observer, yield_until) => Ok(own),
            never = recover, if sessions.is_exclusive() => never,
        }
    }

    /// Subscribes in a clean session and discards its messages, so that a revision which the broker rejects does not become ready.
    async fn check(&self, inbox: &Inbox) -> Result<(), BrokerError> {
        let client_id = client_id(&uuid::Uuid::new_v4().to_string());
        let client =
            Client::connect(&*inbox.host, &Options { client_id, session_seconds: 0, ..self.options.clone() }).await?;

        let sink = [Inbox::new(inbox.host.clone(), inbox.observer.clone(), inbox.stop.clone()).0];
        let ledger = Ledger::new();
        let connection = Connection::new(&client, &self.filters, &sink, &ledger);
        let subscribe = async { connection.subscribe().await.map(|_| Ending::Emptied) };
        connection.run(client.socket, subscribe).await.map(drop)
    }

    /// Returns the ledger of a session, and revokes that of any other.
    fn ledger(&self, client_id: &str) -> Arc<Ledger> {
        let mut current = self.current.lock();
        match &*current {
            Some((id, ledger)) if id == client_id && !ledger.is_revoked() => return ledger.clone(),
            Some((_, ledger)) => ledger.set_ownership(Ownership::Revoked),
            None => {}
        }
        current.insert((client_id.to_owned(), Ledger::new())).1.clone()
    }

    /// Runs one connection, until the container stops or this replica is to use another session.
    async fn serve(&self, own: &Assignment, ledger: &Arc<Ledger>, inboxes: &[Inbox]) -> Result<(), BrokerError> {
        let inbox = &inboxes[0];
        let options = Options { client_id: own.client_id.clone(), ..self.options.clone() };
        let Some(client) = inbox.stop.run_until_cancelled(Client::connect(&*inbox.host, &options)).await else {
            return Ok(());
        };
        let client = client?;
        // No replica holds its lease while the broker is down.
        self.sessions.leases.reset();
        // Another replica has deleted the session. If this one recreated it without a lease, no replica would ever empty it.
        let is_deleted = own.slot > 0 && !own.is_confirmed && !client.accepted.is_resumed;

        let version = client.version;
        let connection = Connection::new(&client, &self.filters, inboxes, ledger);
        let work = async {
            if is_deleted {
                self.sessions.record_slot(0).await;
                return Ok(Ending::Emptied);
            }
            tokio::select! {
                ending = self.subscribe(&connection, own, ledger, inboxes) => ending,
                error = Uplink::serve(self.uplink.as_deref(), &connection) => Err(error),
            }
        };
        if connection.run(client.socket, work).await? == Ending::Emptied && options.session_seconds > 0 {
            end_session(inbox, &options, version).await?;
            self.sessions.delete(&self.sessions.store, &own.client_id).await;
        }
        Ok(())
    }

    async fn subscribe(
        &self,
        connection: &Connection<'_>,
        own: &Assignment,
        ledger: &Ledger,
        inboxes: &[Inbox],
    ) -> Result<Ending, BrokerError> {
        let Inbox { stop, observer, .. } = &inboxes[0];
        let receive = async {
            let limits = tokio::select! {
                never = self.hold_until_suback(connection, own) => match never {},
                limits = connection.subscribe() => limits?,
            };
            self.sessions.has_subscribed.store(true, Ordering::Relaxed);
            observer.subscribed_with(limits);

            let leased = self.is_leased.then_some(own);
            let recovery = Recovery::new(&self.sessions, &self.options, &self.filters, inboxes, leased);
            tokio::select! {
                never = self.hold_subscribed(connection, own), if self.is_leased => match never {},
                never = recovery.cover_outages() => match never {},
                () = recovery.run() => Ok::<_, BrokerError>(()),
            }
        };
        let is_reassigned = stop.run_until_cancelled(receive).await.transpose()?.is_some();

        // A broker's restart may have ended the subscription of session 0, so this session remains until a subscribed replica
        // empties it. Only on a plain topic does a stopping replica delete it, since it would queue a copy of every message.
        let is_last = !is_reassigned && !observer.has_successor();
        let is_copy = is_last && own.slot > 0 && self.sessions.group_store.is_none();
        if self.options.session_seconds == 0 || is_copy && !self.sessions.is_taken(own).await {
            let filters: Vec<_> = self.filters.iter().map(|filter| filter.text.clone()).collect();
            return Ok(connection.discard(&filters).await);
        }

        ledger.set_ownership(Ownership::Revoked);
        // The release follows the disconnect, or a standby would receive the messages whose handlers are running.
        if self.sessions.is_exclusive() {
            return Ok(connection.leave().await);
        }
        // The release comes first, so that a replacement which starts now finds the session free.
        let (ending, ()) = tokio::join!(connection.leave(), self.release(!is_last));
        Ok(ending)
    }

    /// The SUBACK follows a resumed session's backlog, which can take minutes. Those messages prove the subscription, unless they may
    /// be those of another filter.
    async fn hold_until_suback(&self, connection: &Connection<'_>, own: &Assignment) -> Infallible {
        tokio::select! {
            never = self.sessions.hold(own, false, RENEW_INTERVAL), if self.is_leased => match never {},
            () = connection.backlogged(), if self.filters.len() == 1 && own.stale_filters.is_empty() => {}
            else => pending().await,
        }

        self.sessions.has_subscribed.store(true, Ordering::Relaxed);
        connection.inboxes[0].observer.subscribed();
        if self.is_leased { self.sessions.hold(own, true, Duration::ZERO).await } else { pending().await }
    }

    /// Holds the lease, and ends the subscriptions of an earlier revision once their queue has been handled.
    async fn hold_subscribed(&self, connection: &Connection<'_>, own: &Assignment) -> Infallible {
        if !own.stale_filters.is_empty() {
            // The lease keeps those filters meanwhile, so that the session's next holder can finish.
            let keeping_filters = Assignment { stale_filters: Vec::new(), ..own.clone() };
            let unsubscribe = async { while !connection.drain_and_unsubscribe(&own.stale_filters).await {} };
            tokio::select! {
                never = self.sessions.hold(&keeping_filters, true, Duration::ZERO) => match never {},
                // Boxed, because it is rare and every subscription would hold its memory.
                () = Box::pin(unsubscribe) => {}
            }
        }
        self.sessions.hold(own, true, Duration::ZERO).await
    }
}

/// In MQTT 3.1.1, only a clean connection deletes a session. In version 5, the `DISCONNECT` has done so.
pub(super) async fn end_session(inbox: &Inbox, options: &Options, version: Version) -> Result<(), BrokerError> {
    if version == Version::V311 {
        Client::connect(&*inbox.host, &Options { session_seconds: 0, ..options.clone() }).await?;
    }
    Ok(())
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let filters: Vec<_> = self.filters.iter().map(|filter| format!("{:?}", filter.text)).collect();
        write!(formatter, "{} on {}", filters.join(", "), self.options.url)
    }
}
