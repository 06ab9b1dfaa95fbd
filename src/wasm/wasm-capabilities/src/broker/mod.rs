//! Clients for message brokers, on the Pod's network.
//!
//! ```text
//!   broker ──► Subscription::run ──► Inbox ──► Delivery ──► the trigger's handler
//!      ▲                                          │
//!      └────────────── acknowledge ◄──────────────┘
//! ```
//!
//! The protocols are implemented here, because the published clients open their own sockets, buffer without bound, or fail the
//! connection on an oversized message, which the broker then sends again.

mod inbox;
pub(crate) mod mqtt;
pub(crate) mod nats;
mod redis;
#[cfg(test)]
mod tests;
mod wire;

use std::{fmt, io};

use spin_app::EventSource;

pub use self::inbox::{Delivery, Inbox, MESSAGE_BYTES_MAX, Message, Observer};
use crate::{
    OutOfMemory,
    database::{InvalidUrl, TooManyConnections},
};

/// A failure to configure or use a broker. No message contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// A setting or argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The broker rejected the credentials or an operation.
    #[error("the broker rejected {operation}: {reason}")]
    Rejected {
        /// A noun phrase.
        operation: &'static str,
        /// The broker's reason.
        reason: String,
    },
    /// The peer does not follow the protocol.
    #[error("the broker sent a malformed or unexpected message")]
    Protocol,
    /// The broker closed the connection.
    #[error("the broker closed the connection")]
    Closed,
    /// The broker or a responder did not respond in time.
    #[error("timed out")]
    Timeout,
    /// A message exceeds this many bytes.
    #[error("the message exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// All of the container's connections are in use.
    #[error("{TooManyConnections}")]
    TooManyConnections,
    /// A message does not fit the container's memory limit.
    #[error(transparent)]
    Memory(#[from] OutOfMemory),
    /// The connection failed.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for BrokerError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => Self::Closed,
            _ => Self::Io(error),
        }
    }
}

impl From<tokio::time::error::Elapsed> for BrokerError {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::Timeout
    }
}

impl From<InvalidUrl> for BrokerError {
    fn from(error: InvalidUrl) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<TooManyConnections> for BrokerError {
    fn from(_: TooManyConnections) -> Self {
        Self::TooManyConnections
    }
}

/// The unique part of an MQTT client ID.
pub type SessionId = [u8; 8];

/// The validated settings of a subscription. `Display` gives its topic and broker.
pub struct Subscription(Protocol);

enum Protocol {
    Mqtt(mqtt::Subscription),
    Nats(nats::Subscription),
    Redis(redis::Subscription),
}

impl Subscription {
    /// Validates `source`, whose templates are resolved. Returns `None` if it is not a broker. `identity` is unique among the
    /// broker's clients, and the same after a restart.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn new(source: &EventSource, identity: &str) -> Result<Option<Self>, BrokerError> {
        Ok(Some(Self(match source {
            EventSource::Mqtt(source) => Protocol::Mqtt(mqtt::Subscription::new(source, identity)?),
            EventSource::Nats { address, subject, queue_group } => {
                Protocol::Nats(nats::Subscription::new(address, subject, queue_group)?)
            }
            EventSource::Redis { address, channel } => Protocol::Redis(redis::Subscription::new(address, channel)?),
            EventSource::Command {} | EventSource::Cron { .. } => return Ok(None),
        })))
    }

    /// Connects, and delivers messages until the inbox is stopped and the broker has none left for this subscriber.
    ///
    /// # Errors
    /// Fails if the connection does. The caller reconnects.
    pub async fn run(&self, inbox: &Inbox) -> Result<(), BrokerError> {
        match &self.0 {
            Protocol::Mqtt(subscription) => subscription.run(inbox).await,
            Protocol::Nats(subscription) => subscription.run(inbox).await,
            Protocol::Redis(subscription) => subscription.run(inbox).await,
        }
    }

    /// Returns the subscriber's session, if the broker queues messages in it that no other replica receives.
    pub fn shared_session(&self) -> Option<SessionId> {
        if let Protocol::Mqtt(subscription) = &self.0 { subscription.shared_session } else { None }
    }

    /// Delivers the messages that remain in the [session](Self::shared_session) of another replica, and ends it.
    ///
    /// # Errors
    /// Fails if the connection does, as when that replica reconnects.
    pub async fn drain(&self, session: SessionId, inbox: &Inbox) -> Result<(), BrokerError> {
        if let Protocol::Mqtt(subscription) = &self.0 { subscription.drain(session, inbox).await } else { Ok(()) }
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Protocol::Mqtt(it) => write!(formatter, "{:?} on {}", it.filter, it.options.url),
            Protocol::Nats(it) => write!(formatter, "{:?} on {}", it.subject, it.url),
            Protocol::Redis(it) => write!(formatter, "{:?} on redis://{}", it.channel, it.address),
        }
    }
}
