//! The limits on HTTP clients that the ingress and a Pod's port have in common.

use std::time::Duration;

/// The limit on the head of a request or a response. A larger request gets 431.
pub const MAX_HEAD_BYTES: usize = 64 * 1024;
/// The limit on a request's path and query. A longer one gets 414.
pub const MAX_TARGET_BYTES: usize = 8 * 1024;
/// How long a client may take to send the head of a request.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may stay open without a request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a client may neither send its request's body nor read the response.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
