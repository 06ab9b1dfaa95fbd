//! The Kubernetes protobuf encoding of built-in kinds.
//!
//! Handlers and the watch cache work only with JSON. Protobuf requests are transcoded to JSON before they are handled,
//! and responses are transcoded from it.

mod decode;
mod encode;
mod messages;
mod response;
#[cfg(test)]
mod tests;

pub use self::{
    decode::{ProtobufError, decode},
    encode::ListEncoder,
    messages::has_message,
    response::{frame_events, transcode, transcode_error, transcode_events},
};

/// The media type of requests and responses.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The media type of watch responses.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";
/// Magic prefix of the envelope.
const MAGIC: &[u8] = b"k8s\0";
