//! Automatic HTTPS: certificates from an ACME CA (RFC 8555), validated by HTTP-01.
//!
//! ```text
//!   Translation ── requests ──▶ Issuer ──▶ order ◀──▶ CA
//!        ▲                                   │
//!      State ◀── watch ── Secrets in kube-system
//! ```
//!
//! All state is in one [`Record`] per namespace and host, which an order updates before each step that the CA remembers. A new leader
//! therefore keeps serving the challenge, resumes the order and observes the backoff. The Secrets are not in `coracle-system`, which
//! nodes may list.

mod account;
mod order;
mod private_names;
mod record;
mod schedule;
mod self_check;
#[cfg(test)]
mod tests;
mod transport;

use std::{collections::BTreeMap, fmt, net::SocketAddr, sync::Arc};

use component_base::SharedClock;
use event_recorder::Recorder;
use ingress_config::Certificate;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use kube::{Api, Client, runtime::watcher::Config};
use tokio::{
    sync::{Notify, watch},
    task::{AbortHandle, JoinSet},
};
use tokio_util::task::AbortOnDropHandle;

use self::{account::AccountCache, order::Context};
pub use self::{
    private_names::is_private_name,
    record::{Challenge, Record, Subject},
};
use crate::{
    AcmeSettings,
    cache::{Cache, OnFailure},
    snapshot::Store,
    writes::Write,
};

/// The namespace of the records and of the account keys.
const NAMESPACE: &str = "kube-system";
const MAX_CONCURRENT_ORDERS: usize = 8;

/// The proxies' listeners that serve each challenge, by token.
pub type PublishedChallenges = BTreeMap<String, Vec<SocketAddr>>;

/// The stored certificates and orders.
#[derive(Default, PartialEq)]
pub struct State {
    /// By [`Subject::key`].
    pub records: Store<Record>,
}

impl State {
    /// Returns the latest certificate. An expired one is still served, because the clock may be wrong.
    pub fn certificate(&self, subject: &Subject) -> Option<&Certificate> {
        Some(&self.record(subject)?.issued.as_ref()?.certificate)
    }

    /// Whether the latest certificate is from this directory.
    pub fn is_issued_by(&self, subject: &Subject, directory: &str) -> bool {
        self.record(subject).is_some_and(|record| record.issued.is_some() && record.status.issued_by == directory)
    }

    /// Returns the challenge of the current order.
    pub fn challenge(&self, subject: &Subject) -> Option<&Challenge> {
        self.record(subject)?.status.order.as_ref()?.challenge.as_ref()
    }

    /// Describes the last attempt if it failed.
    pub fn failure(&self, subject: &Subject) -> Option<String> {
        let failure = self.record(subject)?.status.failure.as_ref()?;
        let host = &subject.host;
        Some(format!(
            "failed to obtain a certificate for {host} (next attempt at {:.0}): {}",
            failure.retry_at, failure.cause
        ))
    }

    fn record(&self, subject: &Subject) -> Option<&Arc<Record>> {
        self.records.get(&subject.key())
    }
}

/// Omits the records, which hold private keys.
impl fmt::Debug for State {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("State").finish_non_exhaustive()
    }
}

/// Starts the orders that are due. Dropping it stops them.
pub struct Issuer {
    context: Arc<Context>,
    records: Cache<Record>,
    changed: Arc<Notify>,
    tasks: JoinSet<()>,
    orders: BTreeMap<Subject, AbortHandle>,
    timer: Option<AbortOnDropHandle<()>>,
}

impl Issuer {
    /// Starts watching the records. The CA is not contacted until an order is due.
    pub fn start(settings: AcmeSettings, client: Client, clock: SharedClock, recorder: Recorder) -> Self {
        let secrets = Api::<Secret>::namespaced(client, NAMESPACE);
        let changed = Arc::default();
        let by_type = Config::default().fields(&format!("type={}", record::SECRET_TYPE));
        let records =
            Cache::start(secrets.clone(), by_type, OnFailure::Block, &changed, |secret| Some(Record::decode(secret)));

        let account = AccountCache::default();
        let context = Context { settings, secrets, clock, recorder, account, published: watch::Sender::default() };
        Self {
            context: Arc::new(context),
            records,
            changed,
            tasks: JoinSet::new(),
            orders: BTreeMap::new(),
            timer: None,
        }
    }

    /// Returns `None` until the records have been listed.
    pub fn state(&self) -> Option<State> {
        Some(State { records: self.records.store()? })
    }

    /// Waits until a record changes, an order ends, something is due or the clock jumps. Cancel-safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            () = self.changed.notified() => {}
            Some(_) = self.tasks.join_next() => {}
        }
    }

    /// Lets the orders that wait for these challenges continue.
    pub fn set_published(&self, challenges: PublishedChallenges) {
        self.context.published.send_replace(challenges);
    }

    /// Starts and stops orders, and returns the deletions of expired records. `requests` has the object that gets a subject's Events.
    pub fn reconcile(&mut self, state: &State, requests: BTreeMap<&Subject, ObjectReference>) -> Vec<Write> {
        self.orders.retain(|subject, order| {
            if !requests.contains_key(subject) {
                order.abort();
            }
            !order.is_finished()
        });

        let now = self.context.clock.now();
        let mut unused = (*state.records).clone();
        let mut deadlines = Vec::new();
        let mut due = Vec::new();
        for (subject, object) in requests {
            let record = unused.remove(&subject.key()).unwrap_or_else(|| Arc::new(Record::new(subject)));
            match schedule::next_order(&record, &self.context.settings.directory, now) {
                time if time > now => deadlines.push(time),
                _ if self.orders.contains_key(subject) => {}
                _ => due.push((subject, object, record)),
            }
        }

        // New hosts go first, and hosts that keep failing last.
        due.sort_by_key(|(.., record)| (record.status.rejections, record.issued.is_some()));
        due.truncate(MAX_CONCURRENT_ORDERS.saturating_sub(self.orders.len()));
        for (subject, object, record) in due {
            let order = order::run(self.context.clone(), subject.host.clone(), object, (*record).clone());
            self.orders.insert(subject.clone(), self.tasks.spawn(order));
        }

        let mut deletions = Vec::new();
        for record in unused.values() {
            match schedule::deletion(record) {
                time if time > now => deadlines.push(time),
                _ => deletions.push(Write::delete(&record.secret)),
            }
        }

        self.timer = deadlines.into_iter().min().map(|deadline| {
            AbortOnDropHandle::new(tokio::spawn(notify_at(deadline, self.context.clock.clone(), self.changed.clone())))
        });
        deletions
    }
}

/// Notifies at `deadline`, or earlier if the clock jumps.
pub async fn notify_at(deadline: Timestamp, clock: SharedClock, changed: Arc<Notify>) {
    let jump = clock.jump();
    let remaining = deadline.duration_since(clock.now()).try_into().unwrap_or_default();
    let _ = tokio::time::timeout(remaining, jump).await;
    changed.notify_one();
}
