//! Passes an app's messages to the clients that this worker holds.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    task::Waker,
};

use bytes::Bytes;
use grip::{
    Filter, Subscription,
    publish::{Action, Item, Meta},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::yield_now, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use topic_log::{Follower, RETENTION};

use super::{
    outbox::{End, Outbox},
    websocket::frames,
};

/// Clients are woken once this many messages, or bytes for one client, are queued. So a burst takes few writes.
const BATCH_DELIVERIES: usize = 256 << 10;
const BATCH_BYTES: usize = 64 << 10;
/// The tasks that are woken at once. More would delay the other Pods' requests in the executor's queue.
const WAKE_CHUNK: usize = 128;

/// The kind of a connection, which selects its form of an item.
#[derive(Clone, Copy)]
pub(super) enum Format {
    WebSocket,
    Stream,
    Response,
}

/// A connection that can subscribe.
pub(super) struct Recipient {
    pub outbox: Outbox,
    pub format: Format,
    /// The name that filters compare.
    pub user: Mutex<Option<String>>,
}

pub(super) struct Hub {
    state: Arc<Mutex<State>>,
    _feed: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct State {
    /// By topic, and by the address of the recipient.
    topics: HashMap<String, HashMap<usize, Subscriber>>,
    /// For the clients whose requests are still with the guest. Their times never decrease.
    recent: VecDeque<Delivery>,
    last_gap: Option<Instant>,
}

struct Subscriber {
    recipient: Arc<Recipient>,
    /// The time of the first message that the subscriber may get.
    since: Instant,
    subscribed_at: Instant,
    previous_id: Option<Box<str>>,
    filters: Box<[Filter]>,
}

/// An item, encoded once for all recipients.
struct Delivery {
    published_at: Instant,
    topic: String,
    id: Option<String>,
    meta: Meta,
    /// By [`Format`].
    outputs: [Option<Result<Bytes, End>>; 3],
}

impl Hub {
    pub fn start(follower: Follower, executor: &Handle) -> Self {
        let state = Arc::default();
        Self { _feed: AbortOnDropHandle::new(executor.spawn(feed(follower, Arc::clone(&state)))), state }
    }

    /// Adds a subscription, which starts after its previous item if that is recent, and otherwise with the messages since `since`.
    /// An existing one only gets the new filters.
    pub fn subscribe(&self, recipient: &Arc<Recipient>, subscription: Subscription, since: Instant) {
        let Subscription { topic, previous_id, filters } = subscription;
        let mut state = self.state.lock();
        if let Some(existing) = state.topics.get_mut(&topic).and_then(|it| it.get_mut(&key(recipient))) {
            existing.filters = filters.into();
            return;
        }
        if state.last_gap.is_some_and(|gap| since <= gap) {
            return recipient.outbox.close(End::Interrupted);
        }

        let mut subscriber = Subscriber {
            recipient: recipient.clone(),
            since,
            subscribed_at: Instant::now(),
            previous_id: previous_id.map(Into::into),
            filters: filters.into(),
        };
        let is_previous = |delivery: &Delivery| delivery.topic == topic && subscriber.has(delivery);
        let previous = subscriber.previous_id.as_ref().and_then(|_| state.recent.iter().rposition(is_previous));
        let start = previous.unwrap_or_else(|| state.recent.partition_point(|delivery| delivery.published_at < since));
        let missed = state.recent.range(start..).filter(|delivery| delivery.topic == topic);
        missed.filter_map(|delivery| subscriber.push(delivery, 1)).for_each(Waker::wake);

        state.topics.entry(topic).or_default().insert(key(recipient), subscriber);
    }

    pub fn unsubscribe(&self, recipient: &Arc<Recipient>, topic: &str) {
        let mut state = self.state.lock();
        let Some(subscribers) = state.topics.get_mut(topic) else { return };
        subscribers.remove(&key(recipient));
        if subscribers.is_empty() {
            state.topics.remove(topic);
        }
    }
}

fn key(recipient: &Arc<Recipient>) -> usize {
    Arc::as_ptr(recipient).addr()
}

async fn feed(mut follower: Follower, state: Arc<Mutex<State>>) {
    let mut wakers = Vec::new();
    loop {
        let update = follower.next().await;
        if update.has_gap {
            state.lock().interrupt(&mut wakers);
        }

        let mut deliveries = 0;
        let mut bytes = 0;
        for message in update.messages.into_iter().flatten() {
            // The publisher has validated it, but may be of a later release.
            let Ok(items) = grip::publish::parse(&message.body) else {
                state.lock().interrupt(&mut wakers);
                continue;
            };

            for item in items {
                let delivery = Delivery::new(item, message.published_at);
                bytes += delivery.outputs.iter().flatten().flatten().map(Bytes::len).max().unwrap_or_default();
                deliveries += state.lock().dispatch(delivery, &mut wakers);
                if deliveries >= BATCH_DELIVERIES || bytes >= BATCH_BYTES {
                    wake(&mut wakers).await;
                    deliveries = 0;
                    bytes = 0;
                }
            }
        }

        wake(&mut wakers).await;
        let recent = &mut state.lock().recent;
        while recent.pop_front_if(|delivery| delivery.published_at.elapsed() > RETENTION).is_some() {}
    }
}

/// Each yield lets the woken tasks run.
async fn wake(wakers: &mut Vec<Waker>) {
    let mut wakers = std::mem::take(wakers).into_iter();
    while wakers.len() > 0 {
        wakers.by_ref().take(WAKE_CHUNK).for_each(Waker::wake);
        yield_now().await;
    }
}

impl State {
    /// Queues `delivery` for its topic's subscribers, and returns their number.
    fn dispatch(&mut self, mut delivery: Delivery, wakers: &mut Vec<Waker>) -> usize {
        // The times are estimates. A subscriber that has one message must get all later ones.
        if let Some(previous) = self.recent.back() {
            delivery.published_at = delivery.published_at.max(previous.published_at);
        }

        let subscribers = self.topics.get_mut(&delivery.topic).map(HashMap::values_mut).unwrap_or_default();
        let count = subscribers.len();
        wakers.extend(subscribers.filter_map(|subscriber| subscriber.push(&delivery, count)));
        self.recent.push_back(delivery);
        count
    }

    /// Disconnects all subscribers.
    fn interrupt(&mut self, wakers: &mut Vec<Waker>) {
        self.last_gap = Some(Instant::now());
        self.recent.clear();
        let subscribers = self.topics.values().flat_map(HashMap::values);
        wakers.extend(subscribers.filter_map(|subscriber| subscriber.recipient.outbox.push_end(End::Interrupted)));
    }
}

impl Subscriber {
    /// Returns whether this is the item that the guest has named as the client's last.
    fn has(&self, delivery: &Delivery) -> bool {
        self.previous_id.is_some() && self.previous_id.as_deref() == delivery.id.as_deref()
    }

    fn push(&mut self, delivery: &Delivery, recipients: usize) -> Option<Waker> {
        if self.has(delivery) {
            self.since = self.since.min(delivery.published_at);
            return None;
        }

        let Recipient { outbox, format, user } = &*self.recipient;
        let skips = |filter: &Filter| user.lock().as_ref().is_some_and(|user| filter.skips(&delivery.meta, user));
        if delivery.published_at < self.since || self.filters.iter().any(skips) {
            return None;
        }

        match delivery.outputs[*format as usize].clone()? {
            Ok(bytes) => outbox.push(bytes, recipients),
            // A handler that closes a user's earlier connections must not close the new one.
            Err(End::Close(_)) if delivery.published_at < self.subscribed_at => None,
            Err(end) => outbox.push_end(end),
        }
    }
}

impl Delivery {
    fn new(item: Item, published_at: Instant) -> Self {
        let Item { topic, id, meta, websocket, stream, response } = item;
        let outputs = [
            websocket.map(|action| output(action, |message| frames::message(&message))),
            stream.map(|action| output(action, |bytes| bytes)),
            response.map(|response| Err(End::Response(Arc::new(response)))),
        ];
        Self { published_at, topic, id, meta, outputs }
    }
}

fn output<T>(action: Action<T>, encode: fn(T) -> Bytes) -> Result<Bytes, End> {
    match action {
        Action::Send(content) => Ok(encode(content)),
        Action::Close(close) => Err(End::Close(Arc::new(close))),
    }
}
