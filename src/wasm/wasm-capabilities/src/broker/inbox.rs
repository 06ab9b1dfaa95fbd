//! The bounded queue between a subscription and its handler.

use std::{future::pending, sync::Arc};

use telemetry::{Scope, Span, SpanContext, SpanKind};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use tokio_util::sync::CancellationToken;

use super::{BrokerError, mqtt::Ticket, wire};
use crate::{Host, Reservation};

/// The limit on a payload, and on all that a subscription holds at once.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The limit on the messages that a subscription holds at once.
pub(super) const WINDOW: u16 = 256;
/// The additional capacity of an inbox while its socket must be read.
const OVERFLOW_BYTES: usize = 16 << 20;
/// The minimum charge of a message against [`OVERFLOW_BYTES`].
const OVERFLOW_MESSAGE_BYTES: usize = 512;

/// An event for a handler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The topic, subject or channel.
    pub topic: String,
    /// The body.
    pub payload: Vec<u8>,
    /// The NATS subject on which the sender awaits a reply.
    pub reply_to: Option<String>,
    /// The sender's span.
    pub parent: Option<SpanContext>,
}

impl Message {
    /// Starts the span of its publication, if the task is traced, and makes that its parent.
    pub(crate) fn start_producer_span(&mut self, system: &str) -> Option<Span> {
        let mut span = Scope::current()?.child(SpanKind::Producer, &format!("{system} send"));
        span.set("messaging.system", system);
        span.set("messaging.destination.name", &self.topic);
        self.parent = Some(span.context());
        Some(span)
    }
}

/// A received message, which occupies the inbox until it is dropped. Dropping it unacknowledged leaves it with the broker.
pub struct Delivery {
    /// The content.
    pub message: Message,
    /// `None` if the broker keeps no copy.
    pub(super) ticket: Option<Ticket>,
    _memory: Reservation,
    _capacity: OwnedSemaphorePermit,
}

/// Receives the state changes of a subscription.
pub trait Observer: Send + Sync {
    /// The broker has confirmed the subscription.
    fn subscribed(&self) {
        self.subscribed_with(None);
    }

    /// Like [`Self::subscribed`]. `limits` describes how the broker grants less than was requested.
    fn subscribed_with(&self, limits: Option<String>);

    /// Another replica has the connection, and this one takes over if that stops.
    fn standing_by(&self);

    /// Reports a problem that does not end the subscription, with the reason of its Event.
    fn warn(&self, reason: &'static str, message: String);

    /// Returns whether another process continues the subscription, so that stopping must leave it in place.
    fn has_successor(&self) -> bool;
}

/// The destination of a trigger's messages. While it is full, the socket is not read.
pub struct Inbox {
    pub(super) host: Arc<dyn Host>,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) stop: CancellationToken,
    /// In bytes. A small message counts as one [`WINDOW`]th.
    capacity: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
    deliveries: mpsc::UnboundedSender<Delivery>,
}

impl Delivery {
    /// Whether the broker sends the message again unless it is acknowledged.
    pub fn is_with_broker(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns `false` if the message now belongs to another replica. After a disconnect, this waits until that is known.
    pub async fn is_assigned(&self) -> bool {
        match &self.ticket {
            Some(ticket) => ticket.is_assigned().await,
            None => true,
        }
    }

    /// Waits until the message belongs to another replica.
    pub async fn revoked(&self) {
        match &self.ticket {
            Some(ticket) => ticket.revoked().await,
            None => pending().await,
        }
    }

    /// Lets the acknowledgements of later messages overtake this one's, which may take long.
    pub fn defer(&self) {
        if let Some(ticket) = &self.ticket {
            ticket.defer();
        }
    }

    /// Lets the broker delete the message, if its protocol has acknowledgements.
    pub fn acknowledge(self) {
        if let Some(ticket) = self.ticket {
            ticket.acknowledge();
        }
    }
}

impl Inbox {
    /// Returns an inbox and its messages, which end when it is dropped. `stop` starts a graceful stop of the subscription.
    pub fn new(
        host: Arc<dyn Host>,
        observer: Arc<dyn Observer>,
        stop: CancellationToken,
    ) -> (Self, mpsc::UnboundedReceiver<Delivery>) {
        let (deliveries, receiver) = mpsc::unbounded_channel();
        let capacity = Arc::new(Semaphore::new(MESSAGE_BYTES_MAX));
        let overflow = Arc::new(Semaphore::new(OVERFLOW_BYTES));
        (Self { host, observer, stop, capacity, overflow, deliveries }, receiver)
    }

    /// Reads and queues a message that has no acknowledgement.
    pub(super) async fn receive(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        message: Message,
        payload_bytes: usize,
    ) -> Result<(), BrokerError> {
        if let Some(delivery) = self.read(reader, message, payload_bytes, pending()).await? {
            self.queue(delivery);
        }
        Ok(())
    }

    /// Waits for capacity, and reads the payload of `message`. Returns `None` if it is too large, and was discarded.
    /// Once `is_urgent` completes, the message may exceed the capacity.
    pub(super) async fn read(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        mut message: Message,
        payload_bytes: usize,
        is_urgent: impl Future<Output = ()>,
    ) -> Result<Option<Delivery>, BrokerError> {
        if payload_bytes > MESSAGE_BYTES_MAX {
            wire::skip(reader, payload_bytes).await?;
            let topic = &message.topic;
            let warning = format!(
                "dropped a message of {payload_bytes} bytes on {topic:?}; the limit is {MESSAGE_BYTES_MAX} bytes"
            );
            self.observer.warn("MessageTooLarge", warning);
            return Ok(None);
        }

        let bytes = payload_bytes + message.topic.len() + message.reply_to.as_ref().map_or(0, String::len);
        let overflow = async {
            is_urgent.await;
            acquire(&self.overflow, bytes.max(OVERFLOW_MESSAGE_BYTES)).await
        };
        let capacity = tokio::select! {
            biased;
            permit = acquire(&self.capacity, bytes.max(MESSAGE_BYTES_MAX / usize::from(WINDOW))) => permit,
            permit = overflow => permit,
        };
        let memory = self.host.reserve(bytes)?;
        message.payload = vec![0; payload_bytes];
        reader.read_exact(&mut message.payload).await?;
        Ok(Some(Delivery { message, ticket: None, _memory: memory, _capacity: capacity }))
    }

    pub(super) fn queue(&self, delivery: Delivery) {
        // The receiver is dropped only when the container is killed.
        let _ = self.deliveries.send(delivery);
    }
}

async fn acquire(capacity: &Arc<Semaphore>, bytes: usize) -> OwnedSemaphorePermit {
    capacity.clone().acquire_many_owned(bytes.min(MESSAGE_BYTES_MAX) as u32).await.expect("it is never closed")
}
