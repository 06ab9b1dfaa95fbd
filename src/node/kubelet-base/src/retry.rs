//! The kubelet's retry delays, except those of container restarts and image pulls.

use std::time::Duration;

use component_base::Backoff;

/// For lists and watches. Pod starts wait for them, so the maximum bounds the delay after an API outage.
pub const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// For other API requests. It reconnects quickly without overloading a failed server.
pub const API_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));

/// For the operations of a Pod worker, such as creating a sandbox or setting up volumes.
pub const OPERATION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
