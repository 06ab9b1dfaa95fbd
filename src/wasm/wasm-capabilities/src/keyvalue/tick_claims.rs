//! Assigns each tick of a cron trigger to one replica.
//!
//! A key in the cluster's store holds the latest tick, in decimal Unix seconds. Every replica tries to swap in the next one, and
//! the one that succeeds runs it. There is no leader, so the loss of a node delays no tick.

use std::io;

use sha2::{Digest, Sha256};

use super::{backend::Backend, cluster::ClusterBackend};
use crate::ContainerContext;

const STORE: &str = "coracle.cron";
/// A claim that is further ahead came from a wrong clock, and must not stop the schedule.
const CLOCK_SKEW_SECONDS_MAX: i64 = 3600;

/// The claims on the ticks of one schedule.
pub struct TickClaims {
    backend: ClusterBackend,
    key: String,
}

impl TickClaims {
    /// `identity` is equal in all replicas, and unique in the namespace.
    pub fn new(context: &ContainerContext<'_>, identity: &str) -> Self {
        Self { backend: ClusterBackend::new(context), key: hex::encode(Sha256::digest(identity)) }
    }

    /// Returns whether this replica is to run `tick`.
    ///
    /// # Errors
    /// Fails if the cluster's store is unavailable.
    pub async fn claim(&self, tick: i64) -> io::Result<bool> {
        loop {
            let stored = self.backend.get(STORE, &self.key).await.map_err(io::Error::other)?;
            let latest = stored.as_deref().and_then(|value| str::from_utf8(value).ok()?.parse().ok());
            if latest.is_some_and(|latest| (tick..tick + CLOCK_SKEW_SECONDS_MAX).contains(&latest)) {
                return Ok(false);
            }

            // A swap can also lose to a late claim of the previous tick.
            let swap = self.backend.compare_and_swap(STORE, &self.key, stored.as_deref(), tick.to_string().into());
            if swap.await.map_err(io::Error::other)? {
                return Ok(true);
            }
        }
    }
}
