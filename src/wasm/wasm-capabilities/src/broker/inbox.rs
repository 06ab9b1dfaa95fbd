//! The bounded queue between a subscription and its handler.

use std::sync::Arc;

use telemetry::{Scope, Span, SpanContext, SpanKind};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use tokio_util::sync::CancellationToken;

use super::{
    BrokerError,
    wire::{self, Outbox},
};
use crate::{Host, Reservation};

/// The limit on a payload, and on all that a subscription holds at once.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The limit on the messages that a subscription holds at once.
pub(super) const WINDOW: u16 = 256;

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

/// A received message, which occupies the inbox until it is dropped.
pub struct Delivery {
    /// The content.
    pub message: Message,
    acknowledgement: Option<Acknowledgement>,
    _memory: Reservation,
    _capacity: OwnedSemaphorePermit,
}

/// A packet for the connection on which a message arrived.
pub(super) struct Acknowledgement {
    pub outbox: Outbox,
    pub packet: Vec<u8>,
}

/// Receives the state changes of a subscription.
pub trait Observer: Send + Sync {
    /// The broker has confirmed the subscription.
    fn subscribed(&self);

    /// A message exceeded [`MESSAGE_BYTES_MAX`], and was discarded.
    fn oversized(&self, topic: &str, bytes: usize);

    /// Returns whether another process continues the subscription, so that stopping must leave it in place.
    fn has_successor(&self) -> bool;
}

/// The destination of a subscription's messages. While it is full, the socket is not read.
pub struct Inbox {
    pub(super) host: Arc<dyn Host>,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) stop: CancellationToken,
    /// In bytes. A small message counts as one [`WINDOW`]th.
    capacity: Arc<Semaphore>,
    deliveries: mpsc::UnboundedSender<Delivery>,
}

impl Delivery {
    /// Lets the broker delete the message, if its protocol has acknowledgements.
    pub fn acknowledge(self) {
        if let Some(acknowledgement) = self.acknowledgement {
            acknowledgement.send();
        }
    }
}

impl Acknowledgement {
    fn send(self) {
        self.outbox.send(self.packet);
    }
}

impl Inbox {
    /// Returns an inbox and its messages, which end when it is dropped. `stop` starts a graceful unsubscription.
    pub fn new(
        host: Arc<dyn Host>,
        observer: Arc<dyn Observer>,
        stop: CancellationToken,
    ) -> (Self, mpsc::UnboundedReceiver<Delivery>) {
        let (deliveries, receiver) = mpsc::unbounded_channel();
        (Self { host, observer, stop, capacity: Arc::new(Semaphore::new(MESSAGE_BYTES_MAX)), deliveries }, receiver)
    }

    /// Waits for capacity, reads the payload of `message` and queues it.
    pub(super) async fn receive(
        &self,
        reader: &mut (impl AsyncRead + Unpin),
        mut message: Message,
        payload_bytes: usize,
        acknowledgement: Option<Acknowledgement>,
    ) -> Result<(), BrokerError> {
        if payload_bytes > MESSAGE_BYTES_MAX {
            wire::skip(reader, payload_bytes).await?;
            self.observer.oversized(&message.topic, payload_bytes);
            // The broker would otherwise send it again after every reconnect.
            if let Some(acknowledgement) = acknowledgement {
                acknowledgement.send();
            }
            return Ok(());
        }

        let bytes = payload_bytes + message.topic.len() + message.reply_to.as_ref().map_or(0, String::len);
        let capacity = self.acquire(bytes.clamp(MESSAGE_BYTES_MAX / usize::from(WINDOW), MESSAGE_BYTES_MAX)).await;
        let memory = self.host.reserve(bytes)?;
        message.payload = vec![0; payload_bytes];
        reader.read_exact(&mut message.payload).await?;

        // The receiver is dropped only when the container is killed.
        let _ = self.deliveries.send(Delivery { message, acknowledgement, _memory: memory, _capacity: capacity });
        Ok(())
    }

    /// Waits until every message so far has been handled.
    pub(super) async fn emptied(&self) {
        let _all = self.acquire(MESSAGE_BYTES_MAX).await;
    }

    async fn acquire(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.capacity.clone().acquire_many_owned(bytes as u32).await.expect("it is never closed")
    }
}
