//! The state of a held connection that is the same for all kinds: its admission, its subscriptions and its end in a drain.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use grip::{KeepAlive, Subscription};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::{
    Error,
    hub::{Format, Hub, Recipient},
    outbox::{End, Outbox, Usage},
};
use crate::{
    fairness::Parked,
    trigger::invocation::{Invoker, Shortage},
};

pub(super) const TOPICS_MAX: usize = 64;
/// The memory of a subscription besides its strings.
const SUBSCRIPTION_BYTES: usize = 256;
/// Half of the requests that a container runs at once, which leaves the others to HTTP clients.
const EVENT_REQUESTS_MAX: usize = 128;
/// A drain closes one connection in this time, so that the other replicas can accept them.
const DRAIN_INTERVAL: Duration = Duration::from_micros(500);
/// With more connections than fit into this time, it closes several at once.
const DRAIN_STEPS_MAX: u32 = 10_000;

/// The held connections of one container.
pub(super) struct Clients {
    /// The connections that have left hyper.
    pub tasks: TaskTracker,
    pub event_requests: Semaphore,
    pub open: AtomicU64,
    pub interruptions: AtomicU64,
    drained: AtomicU32,
}

impl Default for Clients {
    fn default() -> Self {
        Self {
            tasks: TaskTracker::new(),
            event_requests: Semaphore::new(EVENT_REQUESTS_MAX),
            open: AtomicU64::new(0),
            interruptions: AtomicU64::new(0),
            drained: AtomicU32::new(0),
        }
    }
}

/// One held connection. Dropping it removes its subscriptions.
pub(super) struct Client {
    invoker: Arc<Invoker>,
    pub recipient: Arc<Recipient>,
    hub: Option<Arc<Hub>>,
    /// With the memory of each subscription.
    topics: Vec<(Box<str>, usize)>,
    keep_alive: Option<AbortOnDropHandle<()>>,
    _descriptor: Parked,
}

impl Client {
    /// `has_socket` means that the request has a connection to itself.
    pub fn admit(invoker: &Arc<Invoker>, format: Format, has_socket: bool) -> Result<Self, Error> {
        let container = &invoker.container;
        if container.runtime.node_memory.is_low() {
            return Err(Shortage::NodeMemory.into());
        }
        let descriptor = container.descriptors().try_park(has_socket.into()).ok_or(Shortage::Descriptors)?;
        let outbox = Outbox::new(container.memory.clone()).ok_or(Error::Memory)?;

        container.live.clients().open.fetch_add(1, Relaxed);
        Ok(Self {
            invoker: invoker.clone(),
            recipient: Arc::new(Recipient { outbox, format, user: Mutex::default() }),
            hub: None,
            topics: Vec::new(),
            keep_alive: None,
            _descriptor: descriptor,
        })
    }

    pub fn outbox(&self) -> &Outbox {
        &self.recipient.outbox
    }

    /// Charges `bytes` to the container in place of the previous value for `usage`.
    pub fn set_usage(&self, usage: Usage, bytes: usize) -> Result<(), Error> {
        self.outbox().set_usage(usage, bytes).then_some(()).ok_or(Error::Memory)
    }

    pub fn set_user(&self, user: Option<String>) -> Result<(), Error> {
        if user.as_ref().is_some_and(|user| user.len() > grip::TOPIC_BYTES_MAX) {
            return Err(grip::Error::Invalid("length of the metadata user").into());
        }
        *self.recipient.user.lock() = user;
        Ok(())
    }

    /// `since` is the arrival of the request that subscribes.
    pub fn subscribe(&mut self, subscription: Subscription, since: Instant) -> Result<(), Error> {
        let Subscription { topic, previous_id, .. } = &subscription;
        if self.topics.iter().all(|(name, _)| **name != *topic) {
            if self.topics.len() == TOPICS_MAX {
                return Err(Error::TooManyTopics);
            }
            let bytes = SUBSCRIPTION_BYTES + 2 * topic.len() + previous_id.as_ref().map_or(0, String::len);
            self.topics.push((topic.as_str().into(), bytes));
            self.charge_subscriptions()?;
        }

        let hub = self.hub.get_or_insert_with(|| self.invoker.container.topics().hub());
        hub.subscribe(&self.recipient, subscription, since);
        Ok(())
    }

    pub fn unsubscribe(&mut self, topic: &str) -> Result<(), Error> {
        if let Some(hub) = &self.hub {
            hub.unsubscribe(&self.recipient, topic);
        }
        self.topics.retain(|(name, _)| **name != *topic);
        self.charge_subscriptions()
    }

    fn charge_subscriptions(&self) -> Result<(), Error> {
        self.set_usage(Usage::Subscriptions, self.topics.iter().map(|(_, bytes)| bytes).sum())
    }

    pub fn set_keep_alive(&mut self, keep_alive: Option<KeepAlive<Bytes>>) -> Result<(), Error> {
        // The content is not charged.
        if keep_alive.as_ref().is_some_and(|keep_alive| keep_alive.content.len() > 1 << 10) {
            return Err(grip::Error::Invalid("length of a keep-alive message").into());
        }

        let start = |keep_alive| AbortOnDropHandle::new(tokio::spawn(repeat(keep_alive, self.recipient.clone())));
        self.keep_alive = keep_alive.map(start);
        Ok(())
    }

    /// Returns a future that ends the output in its turn of the container's drain.
    pub fn close_on_drain(&self) -> impl Future<Output = ()> + use<> {
        let invoker = self.invoker.clone();
        let recipient = self.recipient.clone();
        async move {
            invoker.drain.cancelled().await;
            let step = invoker.container.live.clients().drained.fetch_add(1, Relaxed) % DRAIN_STEPS_MAX;
            Box::pin(invoker.kill.run_until_cancelled(sleep(DRAIN_INTERVAL * step))).await;
            recipient.outbox.close(End::Restart);
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(hub) = &self.hub {
            self.topics.iter().for_each(|(topic, _)| hub.unsubscribe(&self.recipient, topic));
        }

        let clients = self.invoker.container.live.clients();
        clients.open.fetch_sub(1, Relaxed);
        if let Some(End::Interrupted) = self.outbox().end() {
            clients.interruptions.fetch_add(1, Relaxed);
        }
    }
}

async fn repeat(KeepAlive { content, interval, only_when_idle }: KeepAlive<Bytes>, recipient: Arc<Recipient>) {
    let mut since = Instant::now();
    loop {
        sleep_until(since + interval).await;
        let written_at = recipient.outbox.written_at();
        if only_when_idle && written_at > since {
            since = written_at;
        } else {
            recipient.outbox.send(content.clone());
            since = Instant::now();
        }
    }
}
