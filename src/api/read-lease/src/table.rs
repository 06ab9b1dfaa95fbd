//! The leader's side: grants leases, and makes writes wait for them.
//!
//! Besides the revocable leases of a [`Holder`](crate::Holder), there are short ones, which a write waits out. They
//! accompany a SQLite read, so they also serve a client between its own commits, and nodes of older releases.
//!
//! An *exclusive* lease is a short one that also lasts through its client's own commits. The client reads the old version
//! until a commit is acknowledged, so no other client may learn of the new one during the lease. It is therefore granted only
//! while the writer is the only reader.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

use crate::{DURATION, Grant, HONOURED_FOR, LEASES_MAX, LeaseCall, QUIET_PERIOD};

/// How long a renewal waits for a revocation. The rest of [`DURATION`] allows for the network.
pub(crate) const POLL_DURATION: Duration = Duration::from_millis(200);
/// The [`DURATION`] of a short lease.
pub(crate) const SHORT_DURATION: Duration = Duration::from_millis(10);
const SHORT_HONOURED_FOR: Duration = Duration::from_millis(12);
/// Idle resources are dropped whenever this many have been added.
const PRUNE_INTERVAL: usize = 256;

/// A client of short leases. It gives up its lease whenever it increments its sequence number.
#[derive(Debug, Clone, Copy)]
pub struct Client {
    /// A random ID.
    pub id: u64,
    /// The number of its latest transaction.
    pub sequence: u64,
}

/// The leases of one leadership. A resource's name must include the UID of its namespace.
pub struct Table {
    state: Mutex<State>,
    /// Notified when a lease is revoked or released.
    changed: Notify,
    /// The time by which the leases of earlier leaders have expired.
    first_write_at: Instant,
    /// The same for their exclusive leases.
    first_read_at: Instant,
}

#[derive(Default)]
struct State {
    leases: HashMap<u64, Lease>,
    next_id: u64,
    resources: HashMap<Arc<str>, Resource>,
    prune_at: usize,
}

struct Lease {
    resource: String,
    expiry: Instant,
    /// The end of the latest long poll.
    polled_until: Instant,
    is_revoked: bool,
}

#[derive(Default)]
struct Resource {
    /// The number of [`WritePermit`]s.
    writes: usize,
    /// The client, if it is known, and the start of the latest write.
    last_write: Option<(Option<u64>, Instant)>,
    /// By client: its latest sequence number when it requested the lease, and the expiry.
    short_leases: HashMap<u64, (u64, Instant)>,
    /// The client and the expiry.
    exclusive_lease: Option<(u64, Instant)>,
    /// The client and the time of the latest read by another client than the latest writer.
    last_other_read: Option<(u64, Instant)>,
}

/// Allows a write to a resource, which is not leased until this is dropped.
pub struct WritePermit {
    table: Arc<Table>,
    resource: Arc<str>,
}

impl Table {
    /// Creates a table that allows writes from `first_write_at`. IDs count up from `first_id`, which must be random.
    pub fn new(first_id: u64, first_write_at: Instant) -> Arc<Self> {
        let state = Mutex::new(State { next_id: first_id, ..State::default() });
        let first_read_at = first_write_at.min(Instant::now() + SHORT_HONOURED_FOR);
        Arc::new(Self { state, changed: Notify::new(), first_write_at, first_read_at })
    }

    /// Serves a holder's call. `confirm` is first polled after the lease has been recorded. It must return `true` only if
    /// no later leadership had begun by then, and no write whose permit was dropped can still commit.
    pub async fn serve(&self, resource: &str, call: LeaseCall, confirm: impl Future<Output = bool>) -> Grant {
        let grant = |id, duration: Duration| Grant { id, micros: duration.as_micros().try_into().unwrap_or(0) };
        match call.id {
            None => {
                let Some(id) = self.insert(resource) else { return Grant::default() };
                if confirm.await && self.state.lock().unrevoked(resource, id).is_some() {
                    return grant(id, DURATION);
                }
                self.remove(resource, id);
            }
            Some(id) if call.is_release => self.remove(resource, id),
            // After a denial the lease stays in the table, because the holder uses it until the response arrives.
            Some(id) => {
                if self.poll(resource, id).await.is_some()
                    && confirm.await
                    && self.state.lock().unrevoked(resource, id).is_some()
                {
                    return grant(id, POLL_DURATION + DURATION);
                }
            }
        }
        Grant::default()
    }

    /// Grants a short lease if possible, and returns its duration. It covers the version that the caller reads afterwards.
    pub fn grant_short(&self, resource: &str, client: Client) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let resource = state.resource(resource.into(), now);
        if resource.is_contended(Some(client.id), now) {
            return None;
        }

        let leases = &mut resource.short_leases;
        leases.retain(|_, (_, expiry)| *expiry > now);
        // A delayed request must not replace the sequence number of a later one.
        let sequence = leases.get(&client.id).map_or(0, |(sequence, _)| *sequence).max(client.sequence);
        leases.insert(client.id, (sequence, now + SHORT_HONOURED_FOR));
        Some(SHORT_DURATION)
    }

    /// Like [`Self::grant_short`], for an exclusive lease.
    pub fn grant_exclusive(&self, resource: &str, client: u64) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let resource = state.resources.get_mut(resource)?;

        let is_recent = |at: Instant| now < at + QUIET_PERIOD;
        let is_writer = resource.last_write.is_some_and(|(writer, at)| writer == Some(client) && is_recent(at));
        let has_other_reader = resource.last_other_read.is_some_and(|(reader, at)| reader != client && is_recent(at));
        if !is_writer || has_other_reader || resource.other_exclusive_lease(Some(client), now).is_some() {
            return None;
        }

        resource.exclusive_lease = Some((client, now + SHORT_HONOURED_FOR));
        Some(SHORT_DURATION)
    }

    /// Waits until `client` may learn of a version that the caller has already read.
    pub async fn reveal(&self, resource: &str, client: u64) {
        let now = Instant::now();
        let expiry = self.state.lock().resources.get_mut(resource).and_then(|resource| resource.read(client, now));

        let deadline = expiry.unwrap_or(now).max(self.first_read_at);
        if deadline > now {
            sleep_until(deadline).await;
        }
    }

    /// Revokes the leases on `resource`, and waits until each has been released or has expired.
    pub async fn begin_write(self: &Arc<Self>, resource: &str, writer: Option<Client>) -> WritePermit {
        let resource: Arc<str> = resource.into();
        let short_expiry = self.state.lock().resource(resource.clone(), Instant::now()).begin_write(writer);
        let permit = WritePermit { table: self.clone(), resource };
        let not_before = short_expiry.max(self.first_write_at);

        loop {
            let changed = self.changed.notified();
            let deadline = self.revoke(&permit.resource).map_or(not_before, |expiry| expiry.max(not_before));
            if deadline <= Instant::now() {
                return permit;
            }
            let _ = timeout_at(deadline, changed).await;
        }
    }

    fn insert(&self, resource: &str) -> Option<u64> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.leases.retain(|_, lease| lease.expiry > now);
        let is_contended = state.resources.get(resource).is_some_and(|resource| resource.is_contended(None, now));
        if is_contended || state.leases.len() >= LEASES_MAX {
            return None;
        }

        let id = state.next_id;
        state.next_id = id.wrapping_add(1);
        let expiry = now + HONOURED_FOR;
        state.leases.insert(id, Lease { resource: resource.to_owned(), expiry, polled_until: now, is_revoked: false });
        Some(id)
    }

    /// Extends a lease after [`POLL_DURATION`]. Returns `None` as soon as it is revoked.
    async fn poll(&self, resource: &str, id: u64) -> Option<()> {
        let now = Instant::now();
        let deadline = now + POLL_DURATION;
        // A lease has one poll at a time, which bounds the request slots that polls occupy.
        self.state.lock().unrevoked(resource, id).filter(|lease| lease.polled_until <= now)?.polled_until = deadline;

        loop {
            let changed = self.changed.notified();
            self.state.lock().unrevoked(resource, id)?;
            if timeout_at(deadline, changed).await.is_err() {
                self.state.lock().unrevoked(resource, id)?.expiry = Instant::now() + HONOURED_FOR;
                return Some(());
            }
        }
    }

    /// Revokes the leases on `resource`, and returns their latest expiry.
    fn revoke(&self, resource: &str) -> Option<Instant> {
        let mut state = self.state.lock();
        let mut expiry: Option<Instant> = None;
        for lease in state.leases.values_mut().filter(|lease| lease.resource == resource) {
            expiry = expiry.max(Some(lease.expiry));
            if !std::mem::replace(&mut lease.is_revoked, true) {
                self.changed.notify_waiters();
            }
        }
        expiry
    }

    fn remove(&self, resource: &str, id: u64) {
        let mut state = self.state.lock();
        if state.leases.get(&id).is_some_and(|lease| lease.resource == resource) {
            state.leases.remove(&id);
            self.changed.notify_waiters();
        }
    }
}

impl State {
    fn unrevoked(&mut self, resource: &str, id: u64) -> Option<&mut Lease> {
        self.leases.get_mut(&id).filter(|lease| lease.resource == resource && !lease.is_revoked)
    }

    fn resource(&mut self, name: Arc<str>, now: Instant) -> &mut Resource {
        if self.resources.len() >= self.prune_at {
            self.resources.retain(|_, resource| {
                let mut leases = resource.short_leases.values().chain(&resource.exclusive_lease);
                resource.is_contended(None, now) || leases.any(|(_, expiry)| *expiry > now)
            });
            self.prune_at = self.resources.len() + PRUNE_INTERVAL;
        }
        self.resources.entry(name).or_default()
    }
}

impl Resource {
    /// Whether a write is in progress, or was recently made by another client than `reader`.
    fn is_contended(&self, reader: Option<u64>, now: Instant) -> bool {
        let is_other = |writer: Option<u64>| reader.is_none() || writer != reader;
        self.writes > 0 || self.last_write.is_some_and(|(writer, at)| is_other(writer) && now < at + QUIET_PERIOD)
    }

    /// Returns the expiry of the exclusive lease, if it is in use by another client than this one.
    fn other_exclusive_lease(&self, client: Option<u64>, now: Instant) -> Option<Instant> {
        let (holder, expiry) = self.exclusive_lease?;
        (Some(holder) != client && expiry > now).then_some(expiry)
    }

    /// Records a read, and returns the time until which another client's exclusive lease delays it.
    fn read(&mut self, client: u64, now: Instant) -> Option<Instant> {
        if self.last_write.is_none_or(|(writer, _)| writer != Some(client)) {
            self.last_other_read = Some((client, now));
        }
        self.other_exclusive_lease(Some(client), now)
    }

    /// Stops the granting of leases, and returns the time by which the short ones have expired.
    fn begin_write(&mut self, writer: Option<Client>) -> Instant {
        let now = Instant::now();
        self.writes += 1;
        self.last_write = Some((writer.map(|writer| writer.id), now));

        // The writer has given up the leases that it requested before this transaction.
        let in_use =
            |id: u64, sequence: u64| writer.is_none_or(|writer| id != writer.id || sequence >= writer.sequence);
        let leases = self.short_leases.iter().filter(|(id, (sequence, _))| in_use(**id, *sequence));
        let exclusive = self.other_exclusive_lease(writer.map(|writer| writer.id), now);
        leases.map(|(_, (_, expiry))| *expiry).chain(exclusive).fold(now, Instant::max)
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        if let Some(resource) = self.table.state.lock().resources.get_mut(&*self.resource) {
            resource.writes -= 1;
        }
    }
}
