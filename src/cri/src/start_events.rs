//! Events that the runtime reports when it starts a container. Coracle extension.
//!
//! CRI has no field for them, so they travel in the gRPC metadata of the `StartContainer` response. Other clients ignore it.

use tonic::metadata::{BinaryMetadataValue, MetadataMap};

const KEY: &str = "coracle-event-bin";
/// The API's limit for an Event's message.
const MESSAGE_BYTES_MAX: usize = 1024;

/// An Event for the kubelet to record on the container's Pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartEvent {
    /// Whether the type is `Warning` rather than `Normal`.
    pub is_warning: bool,
    /// One word in upper camel case.
    pub reason: String,
    /// Truncated to 1 KiB in transit.
    pub message: String,
}

/// Adds `events` to a response's metadata.
pub fn encode(events: &[StartEvent], metadata: &mut MetadataMap) {
    for StartEvent { is_warning, reason, message } in events {
        let kind = if *is_warning { "Warning" } else { "Normal" };
        let message = &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)];
        metadata.append_bin(KEY, BinaryMetadataValue::from_bytes(format!("{kind} {reason} {message}").as_bytes()));
    }
}

/// Returns the events in a response's metadata, skipping malformed ones.
pub fn decode(metadata: &MetadataMap) -> Vec<StartEvent> {
    let parse = |value: &BinaryMetadataValue| {
        let bytes = value.to_bytes().ok()?;
        let (kind, rest) = str::from_utf8(&bytes).ok()?.split_once(' ')?;
        let (reason, message) = rest.split_once(' ')?;
        Some(StartEvent { is_warning: kind == "Warning", reason: reason.to_owned(), message: message.to_owned() })
    };
    metadata.get_all_bin(KEY).iter().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_round_trip_with_long_messages_truncated() {
        let event = |is_warning, message: String| StartEvent { is_warning, reason: "Why".to_owned(), message };
        let mut metadata = MetadataMap::new();

        encode(&[event(false, "two\nlines here".to_owned()), event(true, "€".repeat(400))], &mut metadata);

        assert_eq!(decode(&metadata), [event(false, "two\nlines here".to_owned()), event(true, "€".repeat(341))]);
    }
}
