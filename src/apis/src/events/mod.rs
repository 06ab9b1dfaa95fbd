//! The `events.k8s.io` API group, which serves core Events under different field names.

use crate::{core::event, kind::Kind};

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "Event" => &event::EVENTS,
        _ => return None,
    })
}
