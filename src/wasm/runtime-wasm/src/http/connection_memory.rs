//! Charges the buffers of a connection to its container.
//!
//! hyper does not report their size, so it is estimated from the bytes that the client has sent.

use std::sync::Arc;

use net_utils::http_limits::MAX_HEAD_BYTES;

use super::client_timeouts::Activity;
use crate::memory::MemoryBudget;

/// The limit on each buffer of HTTP/1, and on a head. It leaves room for the headers that the ingress adds.
pub(super) const BUFFER_BYTES_MAX: usize = MAX_HEAD_BYTES + 8 * 1024;
/// The limit on the unread request bodies of an HTTP/2 connection.
pub(super) const WINDOW_BYTES: u32 = 1 << 20;
/// The initial size of the read and write buffers together. A charge is a multiple of it.
const BASE_BYTES: u64 = 16 << 10;
/// Memory is short once fewer connections than this still fit.
const SPARE_CONNECTIONS: u64 = 16;

/// Returns whether new connections are about to be rejected.
pub(super) fn is_short(budget: &MemoryBudget) -> bool {
    budget.connection_room() < SPARE_CONNECTIONS * BASE_BYTES
}

/// The memory of one connection.
pub(super) struct ConnectionMemory {
    budget: Arc<MemoryBudget>,
    bytes: u64,
}

impl ConnectionMemory {
    /// Returns `None` if the container has no room for another connection.
    pub fn reserve(budget: &Arc<MemoryBudget>) -> Option<Self> {
        if budget.connection_room() < BASE_BYTES {
            return None;
        }

        budget.resize_connection(0, BASE_BYTES);
        Some(Self { budget: budget.clone(), bytes: BASE_BYTES })
    }

    /// Adjusts the charge. Returns `false` if there is no room for the head that is arriving.
    pub fn follow(&mut self, activity: &Activity) -> bool {
        let limit = if activity.is_http2() { WINDOW_BYTES.into() } else { BUFFER_BYTES_MAX as u64 };
        let needed = (activity.recent_bytes().min(limit) + BASE_BYTES / 2).next_multiple_of(BASE_BYTES);

        // The read buffer of HTTP/1 keeps its capacity.
        if needed == self.bytes || (needed < self.bytes && !activity.is_http2()) {
            return true;
        }
        if !activity.has_request() && needed.saturating_sub(self.bytes) > self.budget.connection_room() {
            return false;
        }

        self.resize(needed);
        true
    }

    fn resize(&mut self, bytes: u64) {
        self.budget.resize_connection(std::mem::replace(&mut self.bytes, bytes), bytes);
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}
