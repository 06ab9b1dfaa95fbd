//! Clients for message brokers, on the Pod's network.
//!
//! ```text
//!   broker ──► Subscription::run ──► Inbox ──► Delivery ──► the trigger's handler
//!      ▲                                          │          │ failure    ▲ retry
//!      └────────────── acknowledge ◄──────────────┘          ▼            │
//!                                                           DeadLetterQueue
//! ```
//!
//! The protocols are implemented here, because the published clients open their own sockets, buffer without bound, or fail the
//! connection on an oversized message, which the broker then sends again.
//!
//! A workload receives each message once. On MQTT and Redis, one replica has a lease (`sessions`) and the others stand by. On NATS, the
//! replicas form a queue group.
//!
//! A new broker needs a client here, and a variant of `EventSource` in `spin-app`. If guests receive its messages through a new export, add
//! that to `Handler` and `EXPORTS` in `handlers.rs`, and to `inspect.rs` in `images`. List an interface that holds only types in `TYPE_INTERFACES`.

mod client_ids;
mod dead_letters;
mod heartbeat;
mod inbox;
pub(crate) mod mqtt;
pub(crate) mod nats;
#[cfg(test)]
mod pubsub_tests;
mod queue_group;
mod redis;
mod sessions;
mod slots;
mod standby;
mod subscription;
#[cfg(test)]
mod tests;
mod wire;

use std::{io, time::Duration};

pub use self::{
    dead_letters::{DeadLetterQueue, FailedMessage, Failure, Handlers, Origin, ParkError, RetryPolicy},
    inbox::{Delivery, Inbox, MESSAGE_BYTES_MAX, Message, Observer},
    subscription::{Replica, Subscription, Subscriptions},
};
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
    /// The broker closed the connection because of another one.
    #[error("another client has connected with the same client ID")]
    TakenOver,
    /// The broker is starting, stopping or overloaded.
    #[error("the broker is unavailable")]
    Unavailable,
    /// The broker was silent for this long.
    #[error("the broker did not respond within {0:?}")]
    Unresponsive(Duration),
    /// The broker responds to pings, but not to a subscription.
    #[error(
        "the broker sent no SUBACK within {timeout:?}; {}",
        if *qos == 2 { "it may not support QoS 2, so try qos 1" } else { "check that it allows the topic" }
    )]
    NoSubAck {
        /// How long the client waited.
        timeout: Duration,
        /// The requested QoS.
        qos: u8,
    },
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

impl BrokerError {
    /// Whether the broker was reached, and the settings or credentials are at fault.
    pub fn is_rejection(&self) -> bool {
        match self {
            Self::Invalid(_) | Self::Rejected { .. } | Self::Protocol | Self::NoSubAck { .. } => true,
            // This kind comes from TLS, and from its certificate files.
            Self::Io(error) => error.kind() == io::ErrorKind::InvalidData,
            _ => false,
        }
    }

    /// Whether a connection with the same client ID can be the cause. Many brokers just close the older one.
    fn is_takeover(&self) -> bool {
        matches!(self, Self::TakenOver | Self::Closed)
    }

    fn setting(key: &str, value: &str, rule: &str) -> Self {
        Self::Invalid(format!("invalid {key} {value:?}: {rule}"))
    }
}

impl From<io::Error> for BrokerError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Self::Closed,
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
