//! The health of a running container, as its runtime sees it. Coracle extension.
//!
//! A container with a message trigger is not ready while it has no broker, which no probe can observe. The runtime reports that in
//! the annotations of the container's status, and sends a container event for each change.

use std::collections::HashMap;

use crate::start_events::StartEvent;

const REVISION: &str = "coracle.dev/health-revision";
const READY: &str = "coracle.dev/health-ready";
/// `TYPE REASON MESSAGE`.
const EVENT: &str = "coracle.dev/health-event";

/// The latest state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// Increases with each change, because statuses can arrive out of order. A new runtime starts again at 0.
    pub revision: u64,
    /// Whether the container may be ready.
    pub is_ready: bool,
    /// The Event that explains the change.
    pub event: Option<StartEvent>,
}

impl Health {
    /// Adds the state to the annotations of a container's status.
    pub fn encode(&self, annotations: &mut HashMap<String, String>) {
        annotations.insert(REVISION.to_owned(), self.revision.to_string());
        annotations.insert(READY.to_owned(), self.is_ready.to_string());
        if let Some(StartEvent { is_warning, reason, message }) = &self.event {
            let kind = if *is_warning { "Warning" } else { "Normal" };
            let message = &message[..message.floor_char_boundary(crate::start_events::MESSAGE_BYTES_MAX)];
            annotations.insert(EVENT.to_owned(), format!("{kind} {reason} {message}"));
        }
    }

    /// Returns `None` for a container whose health only probes determine.
    pub fn decode(annotations: &HashMap<String, String>) -> Option<Self> {
        let revision = annotations.get(REVISION)?.parse().ok()?;
        let event = annotations.get(EVENT).and_then(|text| {
            let (kind, rest) = text.split_once(' ')?;
            let (reason, message) = rest.split_once(' ')?;
            Some(StartEvent { is_warning: kind == "Warning", reason: reason.to_owned(), message: message.to_owned() })
        });
        Some(Self { revision, is_ready: annotations.get(READY)? == "true", event })
    }
}
