//! Carries the messages that an app publishes to all nodes that hold its clients.
//!
//! ```text
//!  worker ── publish ──► agent: NodeBroker ── publish ──► leader: Broker
//!  worker: Follower ◄─── agent: NodeBroker ◄── Follower ──┘
//! ```
//!
//! Each app has one log, in the memory of the cluster's leader, with the messages of the last few seconds. That log orders the
//! messages of all publishers. An agent has a copy while its node holds clients of the app.
//!
//! A [`Follower`] reads a log by long polls, from a cursor. A cursor is valid only while its log has every later message. So a
//! follower receives each message once and in order, or it learns of a gap. A new leader has new logs, which is a gap too.
//!
//! Nothing here parses a message, or knows its topics.

#![forbid(unsafe_code)]

mod broker;
mod follower;
mod log;
mod node;
mod protocol;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

pub use self::{
    broker::Broker,
    follower::{Follower, Update},
    node::NodeBroker,
    protocol::{Call, Cursor, Entry, Follow, MESSAGE_BYTES_MAX, PATH, Page, Publish, Reply, Request},
};

/// The limit on the body of a message.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// How long a log has a message.
pub const RETENTION: Duration = Duration::from_secs(5);
/// A long poll returns an empty page after this time.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request once. A failure of the transport is [`Reply::Unavailable`].
pub type Transport = Arc<dyn Fn(Request) -> BoxFuture<'static, Reply> + Send + Sync>;

/// The owner of a log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct App {
    /// The namespace, whose apps share a part of a broker's memory.
    pub namespace: String,
    /// The name that all of the app's Pods share.
    pub name: String,
}

impl App {
    /// Returns a request on this app's log.
    pub fn request(&self, call: Call) -> Request {
        let Self { namespace, name } = self.clone();
        Request { namespace, namespace_uid: String::new(), app: name, call: Some(call) }
    }
}

/// A published message.
#[derive(Debug, Clone)]
pub struct Message {
    /// Chosen at random by the publisher.
    pub id: u64,
    /// On this host's clock. The time in transit makes it too late, and it is never too early.
    pub published_at: Instant,
    /// The body of the publisher's request.
    pub body: Bytes,
}
