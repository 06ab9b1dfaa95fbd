//! Leases on the MQTT sessions of a shared subscription, by which a replica finds the sessions that others have abandoned.
//!
//! Each session is a counter in the cluster's store, which its holder increments. A lease expires when an observer reads the same
//! value several times in a row. That compares no clocks, and an outage of the store expires nothing.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};

use super::{
    backend::{Backend, BackendError},
    cluster::ClusterBackend,
};
use crate::{ContainerContext, broker::SessionId};

const STORE_PREFIX: &str = "coracle.mqtt.";
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
const MISSED_RENEWALS_MAX: u32 = 3;
/// A lease that is not released expires, so a terminating Pod need not wait for the store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leases of one subscription's replicas.
pub struct SessionLeases {
    backend: ClusterBackend,
    store: String,
    observed: Mutex<Observations>,
}

/// The last counter of each session, and the number of reads since it changed.
#[derive(Default)]
struct Observations(BTreeMap<SessionId, (u64, u32)>);

impl SessionLeases {
    /// `identity` is equal in all replicas, and unique in the namespace.
    pub fn new(context: &ContainerContext<'_>, identity: &str) -> Self {
        let store = format!("{STORE_PREFIX}{}", hex::encode(Sha256::digest(identity)));
        Self { backend: ClusterBackend::new(context), store, observed: Mutex::default() }
    }

    /// Creates and renews the lease on `session` until the future is dropped. A failed renewal is passed to `on_error`.
    pub async fn hold(&self, session: SessionId, on_error: impl Fn(&dyn std::error::Error)) -> Infallible {
        loop {
            if let Err(error) = self.backend.increment(&self.store, &hex::encode(session), 1).await {
                on_error(&error);
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    /// Deletes the lease of a session that has ended.
    pub async fn release(&self, session: SessionId) {
        let _ = timeout(RELEASE_TIMEOUT, self.backend.delete(&self.store, &hex::encode(session))).await;
    }

    /// Waits until the lease of another session than `own` expires, and this replica is the first to renew it.
    pub async fn acquire_expired(&self, own: SessionId) -> SessionId {
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.try_acquire(own).await {
                Ok(Some(session)) => return session,
                Ok(None) => {}
                // The holders may be unable to renew.
                Err(_) => self.observed.lock().0.clear(),
            }
        }
    }

    async fn try_acquire(&self, own: SessionId) -> Result<Option<SessionId>, BackendError> {
        let keys = self.backend.list_keys(&self.store, None).await?.keys;
        let values = self.backend.get_many(&self.store, &keys).await?;
        let counters = keys.iter().zip(values).filter_map(|(key, value)| {
            let session = hex::FromHex::from_hex(key).ok().filter(|session| *session != own)?;
            Some((session, str::from_utf8(&value?).ok()?.parse().ok()?))
        });
        let Some((session, counter)) = self.observed.lock().find_expired(counters) else { return Ok(None) };

        let key = hex::encode(session);
        let expected = counter.to_string();
        let renewed = counter.wrapping_add(1).to_string();
        let swap = self.backend.compare_and_swap(&self.store, &key, Some(expected.as_bytes()), renewed.into());
        Ok(swap.await?.then_some(session))
    }
}

impl Observations {
    /// Records one read of all counters, and returns the session that has been expired for longest.
    fn find_expired(&mut self, counters: impl IntoIterator<Item = (SessionId, u64)>) -> Option<(SessionId, u64)> {
        let previous = std::mem::take(&mut self.0);
        for (session, counter) in counters {
            let unchanged = previous.get(&session).filter(|(known, _)| *known == counter);
            self.0.insert(session, (counter, unchanged.map_or(0, |(_, missed)| missed + 1)));
        }

        let (session, (counter, missed)) = self.0.iter().max_by_key(|(_, (_, missed))| missed)?;
        (*missed >= MISSED_RENEWALS_MAX).then_some((*session, *counter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_missed_renewals_expire_a_lease() {
        let mut observed = Observations::default();
        let slow = [1; 8];
        let dead = [2; 8];

        for (slow_counter, expected) in [(1, None), (1, None), (1, None), (2, Some((dead, 7)))] {
            assert_eq!(observed.find_expired([(slow, slow_counter), (dead, 7)]), expected);
        }
        assert_eq!(observed.find_expired([(slow, 2), (dead, 8)]), None, "another replica has acquired it");
    }
}
