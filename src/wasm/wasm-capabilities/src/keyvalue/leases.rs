//! Leases in the cluster's key-value store, by which the replicas of a workload divide work.
//!
//! A lease expires when an observer reads the same value in several consecutive intervals. That compares no clocks, and an outage of
//! the store expires nothing. Leases are advisory: two holders can overlap, which may repeat work but must lose none.

use std::{collections::BTreeMap, time::Duration};

use component_base::SharedClock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    backend::{Backend, BackendError},
    cluster::ClusterBackend,
};

pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// A lease that is not released expires, so a terminating Pod need not wait for the store.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const MISSED_RENEWALS_MAX: u32 = 3;
const STALE_AFTER_MS: u64 = 60_000;

/// One holder's view of leases.
pub(crate) struct Leases {
    pub backend: ClusterBackend,
    pub holder: String,
    clock: SharedClock,
    /// By store and key.
    observed: Mutex<BTreeMap<String, BTreeMap<String, Observation>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    Local,
    Other,
    /// The lease was released, or has expired.
    Vacant,
}

/// A lease as it was read.
#[derive(Debug, Clone)]
pub(crate) struct Lease<T> {
    pub store: String,
    pub key: String,
    pub holder: Holder,
    pub data: T,
    /// Whether the lease has long expired, by the wall clock. A wrong clock makes this true for a live holder.
    pub is_stale: bool,
    renewed_at: u64,
    /// `None` if the lease does not exist.
    stored: Option<Vec<u8>>,
}

/// The stored form, in JSON.
#[derive(Serialize, Deserialize)]
struct Record<T> {
    /// Empty after a release.
    holder: String,
    /// In Unix milliseconds. Each write increases it.
    renewed_at: u64,
    data: T,
}

struct Observation {
    renewed_at: u64,
    missed: u32,
    counted_at: Instant,
}

impl<T> Lease<T> {
    /// Returns a lease that [`Leases::claim`] creates.
    pub fn absent(store: &str, key: &str, data: T) -> Self {
        let holder = Holder::Vacant;
        Self { store: store.into(), key: key.into(), holder, data, is_stale: false, renewed_at: 0, stored: None }
    }
}

impl Leases {
    /// `holder` is unique in the namespace, and the same after a container's restart.
    pub fn new(backend: ClusterBackend, holder: String, clock: SharedClock) -> Self {
        Self { backend, holder, clock, observed: Mutex::default() }
    }

    /// Returns the leases in `store`, apart from unreadable ones.
    pub async fn list<T: DeserializeOwned>(&self, store: &str) -> Result<Vec<Lease<T>>, BackendError> {
        let read = async {
            let keys = self.backend.list_keys(store, None).await?.keys;
            let values = self.backend.get_many(store, &keys).await?;
            Ok((keys, values))
        };
        let (keys, values) = self.reset_on_error(read.await)?;

        if let Some(observed) = self.observed.lock().get_mut(store) {
            observed.retain(|key, _| keys.binary_search(key).is_ok());
        }
        Ok(keys.iter().zip(values).filter_map(|(key, value)| self.observe(store, key, value?)).collect())
    }

    /// Returns a lease, which has the `default` data if it does not exist or is unreadable.
    pub async fn get<T: DeserializeOwned>(&self, store: &str, key: &str, default: T) -> Result<Lease<T>, BackendError> {
        let stored = self.reset_on_error(self.backend.get(store, key).await)?;
        let lease = stored.clone().and_then(|value| self.observe(store, key, value));
        Ok(lease.unwrap_or_else(|| Lease { stored, ..Lease::absent(store, key, default) }))
    }

    /// Acquires or renews `lease`, and stores its data. Returns `false` if it has changed since it was read.
    pub async fn claim<T: Serialize>(&self, lease: &Lease<T>) -> Result<bool, BackendError> {
        self.write(lease, &self.holder).await
    }

    /// Lets another holder acquire `lease` at once, if this one has it.
    pub async fn release<T: Serialize>(&self, lease: &Lease<T>) -> Result<bool, BackendError> {
        if lease.holder == Holder::Local { self.write(lease, "").await } else { Ok(false) }
    }

    /// Deletes `lease`, if this holder has it.
    pub async fn delete<T>(&self, lease: &Lease<T>) -> Result<(), BackendError> {
        if lease.holder == Holder::Local { self.backend.delete(&lease.store, &lease.key).await } else { Ok(()) }
    }

    /// Starts the expiry of all leases again.
    pub fn reset(&self) {
        self.observed.lock().clear();
    }

    async fn write<T: Serialize>(&self, lease: &Lease<T>, holder: &str) -> Result<bool, BackendError> {
        let renewed_at = self.now().max(lease.renewed_at.saturating_add(1));
        let record = Record { holder: holder.to_owned(), renewed_at, data: &lease.data };
        let value = serde_json::to_vec(&record).map_err(|error| BackendError::Other(error.to_string()))?;
        self.backend.compare_and_swap(&lease.store, &lease.key, lease.stored.as_deref(), value).await
    }

    fn observe<T: DeserializeOwned>(&self, store: &str, key: &str, stored: Vec<u8>) -> Option<Lease<T>> {
        let Record { holder, renewed_at, data } = serde_json::from_slice(&stored).ok()?;
        let holder = if holder == self.holder {
            Holder::Local
        } else if holder.is_empty() || self.has_expired(store, key, renewed_at) {
            Holder::Vacant
        } else {
            Holder::Other
        };
        let is_stale = self.now().saturating_sub(renewed_at) > STALE_AFTER_MS;
        Some(Lease { store: store.into(), key: key.into(), holder, data, is_stale, renewed_at, stored: Some(stored) })
    }

    fn has_expired(&self, store: &str, key: &str, renewed_at: u64) -> bool {
        let now = Instant::now();
        let mut observed = self.observed.lock();
        let entry = observed.entry(store.into()).or_default().entry(key.into());
        entry.or_insert(Observation { renewed_at, missed: 0, counted_at: now }).has_expired(renewed_at, now)
    }

    fn now(&self) -> u64 {
        self.clock.now().as_millisecond().try_into().unwrap_or(0)
    }

    /// While reads fail, the holders may be unable to renew.
    fn reset_on_error<T>(&self, result: Result<T, BackendError>) -> Result<T, BackendError> {
        if result.is_err() {
            self.reset();
        }
        result
    }
}

impl Observation {
    fn has_expired(&mut self, renewed_at: u64, now: Instant) -> bool {
        if renewed_at != self.renewed_at {
            *self = Self { renewed_at, missed: 0, counted_at: now };
        } else if now >= self.counted_at + RENEW_INTERVAL {
            // A long gap counts once, because the store may have stalled for the holder too.
            self.missed = self.missed.saturating_add(1);
            self.counted_at = now;
        }
        self.missed >= MISSED_RENEWALS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_missed_renewals_expire_a_lease() {
        let start = Instant::now();
        let mut observation = Observation { renewed_at: 1, missed: 0, counted_at: start };

        for (seconds, renewed_at, is_expired) in [
            (60, 1, false),
            (61, 1, false),
            (65, 1, false),
            (66, 2, false),
            (71, 2, false),
            (76, 2, false),
            (81, 2, true),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(observation.has_expired(renewed_at, now), is_expired, "after {seconds} s");
        }
    }
}
