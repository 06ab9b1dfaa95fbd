//! The formats of [GRIP](https://pushpin.org/docs/protocols/grip/) and of
//! [WebSocket over HTTP](https://pushpin.org/docs/protocols/websocket-over-http/), with which a request handler controls
//! connections that a proxy holds for it.
//!
//! | Module | Format |
//! |---|---|
//! | [`hold`] | The `Grip-*` headers of a response |
//! | [`events`] | The body of a request or response for a WebSocket |
//! | [`control`] | The control messages among those events |
//! | [`publish`] | The body of a request that publishes |
//!
//! GRIP's *channels* are Coracle's topics. A part of the protocol that is not supported is an error, and is never ignored.

#![forbid(unsafe_code)]

pub mod control;
pub mod events;
#[cfg(test)]
mod fuzz;
pub mod hold;
pub mod publish;
mod subscription;

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;

pub use self::subscription::{Filter, Subscription};

/// The limit on the name of a topic.
pub const TOPIC_BYTES_MAX: usize = 256;
/// The default of the protocol's timeouts.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(55);

/// Input that violates the protocol, or needs a part of it that is not supported.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The named value is malformed.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// The kind and the name of a feature.
    #[error("the {0} {1:?} is not supported")]
    Unsupported(&'static str, String),
    /// See [`TOPIC_BYTES_MAX`].
    #[error("the name of a channel must have 1 to {TOPIC_BYTES_MAX} bytes")]
    TopicName,
    /// A control message or a publish request is malformed.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// See [`Self::Json`].
    #[error("invalid base64: {0}")]
    Base64(#[from] base64::DecodeError),
}

/// Content that is sent repeatedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeepAlive<T> {
    /// The content.
    pub content: T,
    /// At least a second.
    pub interval: Duration,
    /// Whether any other content restarts the interval.
    pub only_when_idle: bool,
}

impl<T> KeepAlive<T> {
    fn new(content: T, seconds: Option<u32>, mode: Option<&str>) -> Result<Self, Error> {
        let only_when_idle = match mode {
            None | Some("idle") => true,
            Some("interval") => false,
            Some(mode) => return Err(Error::Unsupported("keep-alive mode", mode.to_owned())),
        };
        Ok(Self { content, interval: timeout(seconds), only_when_idle })
    }
}

fn timeout(seconds: Option<u32>) -> Duration {
    seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.max(1).into()))
}

fn check_topic(name: String) -> Result<String, Error> {
    if (1..=TOPIC_BYTES_MAX).contains(&name.len()) { Ok(name) } else { Err(Error::TopicName) }
}

/// Returns the value of a JSON field that has a text form and a base64 form.
fn text_or_base64(text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, Error> {
    Ok(match base64 {
        Some(encoded) => Some(BASE64_STANDARD.decode(encoded)?.into()),
        None => text.map(Bytes::from),
    })
}
