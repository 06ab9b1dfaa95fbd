//! The protobuf messages, which are the same from a worker to its agent and from an agent to a server.

use bytes::Bytes;
use component_base::Entropy;
use prost::{Message, Oneof};

use crate::{App, BODY_BYTES_MAX};

/// The servers' endpoint.
pub const PATH: &str = "/coracle/v1/topics";
/// The limit on an encoded request or response.
pub const MESSAGE_BYTES_MAX: usize = BODY_BYTES_MAX + 4096;

/// A call on the log of one app.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The app's namespace.
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// Set by the server that has authorized the request.
    #[prost(string, tag = "2")]
    pub namespace_uid: String,
    /// The app's name.
    #[prost(string, tag = "3")]
    pub app: String,
    /// `None` for a call of a later release.
    #[prost(oneof = "Call", tags = "4, 5, 6")]
    pub call: Option<Call>,
}

impl Request {
    /// Returns the owner of the log.
    pub fn app(&self) -> App {
        App { namespace: self.namespace.clone(), name: self.app.clone() }
    }
}

/// The operation of a [`Request`].
#[derive(Clone, PartialEq, Oneof)]
pub enum Call {
    /// Appends a message.
    #[prost(message, tag = "4")]
    Publish(Publish),
    /// Reads a page.
    #[prost(message, tag = "5")]
    Follow(Follow),
    /// Invalidates all cursors, because a node has delivered messages that the log lacks.
    #[prost(message, tag = "6")]
    Invalidate(()),
}

impl Call {
    /// Returns the call that publishes `body` under a new ID.
    pub fn publish(body: Bytes, entropy: &dyn Entropy) -> Self {
        Self::Publish(Publish { id: random_id(entropy), body })
    }
}

pub(crate) fn random_id(entropy: &dyn Entropy) -> u64 {
    let mut bytes = [0; 8];
    entropy.fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// A new message.
#[derive(Clone, PartialEq, Message)]
pub struct Publish {
    /// See [`crate::Message::id`].
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Up to [`BODY_BYTES_MAX`] bytes.
    #[prost(bytes = "bytes", tag = "2")]
    pub body: Bytes,
}

/// A read.
#[derive(Clone, PartialEq, Message)]
pub struct Follow {
    /// With a cursor, the reply waits for a message. Without one, it starts at the oldest message and does not wait.
    #[prost(message, optional, tag = "1")]
    pub cursor: Option<Cursor>,
}

/// A position in a log.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Cursor {
    /// A random number that identifies the log.
    #[prost(fixed64, tag = "1")]
    pub epoch: u64,
    /// The number of messages before the position.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

/// Consecutive messages.
#[derive(Clone, PartialEq, Message)]
pub struct Page {
    /// The position after the last of them.
    #[prost(message, required, tag = "1")]
    pub next: Cursor,
    /// The oldest is first.
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<Entry>,
}

/// A [`crate::Message`] in transit.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    /// See [`crate::Message::id`].
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The time since the message was published, because the hosts' clocks can differ.
    #[prost(uint32, tag = "2")]
    pub age_micros: u32,
    /// See [`crate::Message::body`].
    #[prost(bytes = "bytes", tag = "3")]
    pub body: Bytes,
}

/// The result of a [`Call`].
#[derive(Clone, PartialEq, Oneof)]
pub enum Reply {
    /// The call has taken effect.
    #[prost(message, tag = "1")]
    Done(()),
    /// No leader was reachable, so the message reaches only the clients on the publisher's node.
    #[prost(message, tag = "2")]
    DoneLocally(()),
    /// The messages from the cursor on.
    #[prost(message, tag = "3")]
    Page(Page),
    /// The cursor is no longer valid.
    #[prost(message, tag = "4")]
    Gap(()),
    /// The call exceeds a limit, and has had no effect.
    #[prost(string, tag = "5")]
    Throttled(String),
    /// The request is malformed.
    #[prost(string, tag = "6")]
    Invalid(String),
    /// The caller may not access the namespace.
    #[prost(string, tag = "7")]
    Forbidden(String),
    /// The call may or may not have taken effect.
    #[prost(string, tag = "8")]
    Unavailable(String),
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(oneof = "Reply", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    reply: Option<Reply>,
}

impl Reply {
    /// Encodes the body of a response.
    pub fn into_response(self) -> Bytes {
        Response { reply: Some(self) }.encode_to_vec().into()
    }

    /// Decodes the body of a response. A malformed one is [`Self::Unavailable`].
    pub fn from_response(response: Bytes) -> Self {
        let reply = Response::decode(response).ok().and_then(|response| response.reply);
        reply.unwrap_or_else(|| Self::Unavailable("the response is malformed".to_owned()))
    }
}
