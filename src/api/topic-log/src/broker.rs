//! The logs of all apps in one process, and the limits on their memory.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use component_base::SharedEntropy;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    App, BODY_BYTES_MAX, Call, Cursor, FOLLOW_TIMEOUT, Follow, Message, Publish, RETENTION, Reply,
    log::{self, Log},
    protocol::random_id,
};

/// The limit on one log. A message is never dropped early, so this limits the app's rate.
const APP_BYTES_MAX: usize = 10 << 20;
/// The limit on all logs. A namespace may use as much of it as it leaves free.
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// The limit on the logs of a namespace.
const APPS_MAX: usize = 1024;
/// The limit on the name of a Kubernetes object.
const APP_NAME_BYTES_MAX: usize = 253;

/// Serves the calls on logs. A log exists only while it has a message or a follower.
pub struct Broker {
    entropy: SharedEntropy,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    logs: BTreeMap<App, Log>,
    /// The sum of [`Log::bytes`].
    bytes: usize,
}

impl Broker {
    /// Creates a broker without logs. It has no task until the first call.
    pub fn new(entropy: SharedEntropy) -> Arc<Self> {
        Arc::new(Self { entropy, state: Mutex::default() })
    }

    /// Runs `call` on the log of `app`.
    pub async fn execute(self: &Arc<Self>, app: &App, call: Option<Call>) -> Reply {
        if let Err(reply) = self.admit(app) {
            return reply;
        }

        match call {
            Some(Call::Publish(publish)) => self.publish(app, publish),
            Some(Call::Follow(Follow { cursor })) => self.follow(app, cursor).await,
            Some(Call::Invalidate(())) => {
                self.invalidate(app);
                Reply::Done(())
            }
            None => Reply::Invalid("the call is unknown".to_owned()),
        }
    }

    /// Checks that `app` has a log, or may get one.
    pub(crate) fn admit(&self, app: &App) -> Result<(), Reply> {
        if !(1..=APP_NAME_BYTES_MAX).contains(&app.name.len()) {
            return Err(Reply::Invalid(format!("the name of an app must have 1 to {APP_NAME_BYTES_MAX} bytes")));
        }

        let state = self.state.lock();
        if !state.logs.contains_key(app) && state.logs_of_namespace(app).count() >= APPS_MAX {
            return Err(Reply::Throttled(format!("{APPS_MAX} apps of the namespace use topics already")));
        }
        Ok(())
    }

    pub(crate) fn publish(self: &Arc<Self>, app: &App, Publish { id, body }: Publish) -> Reply {
        if body.len() > BODY_BYTES_MAX {
            return Reply::Invalid(format!("the message has {} bytes, the limit is {BODY_BYTES_MAX}", body.len()));
        }

        let cost = log::cost(&body);
        let has_capacity = {
            let state = self.state.lock();
            let of_namespace: usize = state.logs_of_namespace(app).map(Log::bytes).sum();
            state.bytes + of_namespace + 2 * cost <= TOTAL_BYTES_MAX
        };
        if !has_capacity {
            return Reply::Throttled("the namespace has used up its share of the memory for messages".to_owned());
        }

        // The slice would keep the whole request in memory.
        let body = Bytes::copy_from_slice(&body);
        self.update(app, |log| {
            if log.bytes() + cost > APP_BYTES_MAX {
                let limit = APP_BYTES_MAX >> 20;
                return Reply::Throttled(format!("the app has published {limit} MiB within {RETENTION:?}"));
            }
            log.append(Message { id, published_at: Instant::now(), body });
            Reply::Done(())
        })
    }

    pub(crate) async fn follow(self: &Arc<Self>, app: &App, cursor: Option<Cursor>) -> Reply {
        let deadline = Instant::now() + FOLLOW_TIMEOUT;
        loop {
            let (page, changed) = self.update(app, |log| {
                log.mark_followed();
                (log.read(cursor), log.changed())
            });

            let Some(page) = page else { return Reply::Gap(()) };
            if cursor.is_none() || !page.entries.is_empty() || timeout_at(deadline, changed).await.is_err() {
                return Reply::Page(page);
            }
        }
    }

    pub(crate) fn invalidate(self: &Arc<Self>, app: &App) {
        self.update(app, |log| log.invalidate(random_id(&*self.entropy)));
    }

    /// Calls `change` on the log of `app`, which it creates if necessary.
    pub(crate) fn update<T>(self: &Arc<Self>, app: &App, change: impl FnOnce(&mut Log) -> T) -> T {
        let State { logs, bytes } = &mut *self.state.lock();
        if logs.is_empty() {
            tokio::spawn(sweep(Arc::downgrade(self)));
        }

        let log = logs.entry(app.clone()).or_insert_with(|| Log::new(random_id(&*self.entropy)));
        *bytes -= log.bytes();
        log.expire();
        let output = change(log);
        *bytes += log.bytes();
        output
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().logs.is_empty()
    }
}

impl State {
    fn logs_of_namespace(&self, app: &App) -> impl Iterator<Item = &Log> {
        let first = App { namespace: app.namespace.clone(), name: String::new() };
        self.logs.range(first..).take_while(|(other, _)| other.namespace == app.namespace).map(|(_, log)| log)
    }
}

/// Releases old messages and unused logs, until there is no log.
async fn sweep(broker: Weak<Broker>) {
    loop {
        sleep(RETENTION).await;
        let Some(broker) = broker.upgrade() else { return };

        let State { logs, bytes } = &mut *broker.state.lock();
        logs.values_mut().for_each(Log::expire);
        logs.retain(|_, log| log.bytes() > 0 || log.is_followed());
        *bytes = logs.values().map(Log::bytes).sum();
        if logs.is_empty() {
            return;
        }
    }
}
