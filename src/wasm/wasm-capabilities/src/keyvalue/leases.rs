//! Leases in the cluster's key-value store, by which the replicas of a workload divide work.
//!
//! A lease is bound or unbound. A bound one lasts while its holder's container is running on a Ready node, so it needs no renewal. Any
//! other lease expires when an observer reads the same value in several consecutive intervals. That compares no clocks, and an outage
//! of the store expires nothing. Leases are advisory: two holders can overlap, which may repeat work but must lose none.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use component_base::SharedClock;
use futures::future::try_join_all;
use guest_data_client::keyvalue::Watch;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::{
    backend::{Backend, BackendError},
    cluster::ClusterBackend,
};
use crate::ContainerContext;

pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// A lease that is not released expires, so a terminating Pod need not wait for the store.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// An operation that takes longer indicates an outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);
const MISSED_RENEWALS_MAX: u32 = 3;
const STALE_AFTER: Duration = Duration::from_secs(60);

/// One holder's view of leases.
pub(crate) struct Leases {
    pub backend: ClusterBackend,
    /// Reports when a read through `backend` has changed, a lease may have expired, or a renewal is due.
    pub watch: Arc<Watch>,
    pub holder: String,
    /// The holder's container, as `POD/CONTAINER`.
    container: String,
    clock: SharedClock,
    /// The leases that are expiring or have expired, by store and key.
    observed: Mutex<BTreeMap<String, BTreeMap<String, Observation>>>,
    /// When [`Self::hold`] last wrote.
    held_at: Mutex<Option<Instant>>,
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
    pub is_bound: bool,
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
    /// The holder's container. Missing in the records of 0.1.
    #[serde(default)]
    container: String,
    #[serde(default)]
    is_bound: bool,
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
        Self {
            store: store.into(),
            key: key.into(),
            holder,
            data,
            is_stale: false,
            is_bound: false,
            renewed_at: 0,
            stored: None,
        }
    }
}

impl Leases {
    /// `holder` is unique in the namespace, and the same after a restart of `container`.
    pub fn new(context: &ContainerContext<'_>, holder: String, container: &str, clock: SharedClock) -> Self {
        let (backend, watch) = ClusterBackend::new(context).watched();
        Self {
            backend,
            watch,
            holder,
            container: format!("{}/{container}", context.pod_name),
            clock,
            observed: Mutex::default(),
            held_at: Mutex::default(),
        }
    }

    /// Returns the leases in `store`, apart from unreadable ones.
    pub async fn list<T: DeserializeOwned>(&self, store: &str) -> Result<Vec<Lease<T>>, BackendError> {
        let read = async {
            let keys = self.backend.list_keys(store, None).await?.keys;
            let values = self.backend.get_many(store, &keys).await?;
            if let Some(observed) = self.observed.lock().get_mut(store) {
                observed.retain(|key, _| keys.binary_search(key).is_ok());
            }
            try_join_all(keys.iter().zip(values).map(|(key, value)| self.observe(store, key, value))).await
        };
        Ok(self.reset_on_error(read.await)?.into_iter().flatten().collect())
    }

    /// Returns a lease, which has the `default` data if it does not exist or is unreadable.
    pub async fn get<T: DeserializeOwned>(&self, store: &str, key: &str, default: T) -> Result<Lease<T>, BackendError> {
        let stored = self.reset_on_error(self.backend.get(store, key).await)?;
        let lease = self.reset_on_error(self.observe(store, key, stored.clone()).await)?;
        Ok(lease.unwrap_or_else(|| Lease { stored, ..Lease::absent(store, key, default) }))
    }

    /// Acquires or renews `lease` as an unbound one, and stores its data. Returns `false` if it has changed since it was read.
    pub async fn claim<T: Serialize>(&self, lease: &Lease<T>) -> Result<bool, BackendError> {
        self.write(lease, self.record(lease)).await
    }

    /// Like [`Self::claim`], for a bound lease. Call it after each change of [`Self::watch`]. It writes only if that is needed.
    pub async fn hold<T: Serialize>(&self, lease: &Lease<T>) -> Result<bool, BackendError> {
        let record = Record { is_bound: true, ..self.record(lease) };
        let is_stored = lease.stored == serde_json::to_vec(&record).ok();
        let can_expire = !self.backend.is_running(&self.container).await?;

        let now = Instant::now();
        let due = self.held_at.lock().map_or(now, |time| time + RENEW_INTERVAL);
        let must_write = !is_stored || can_expire && due <= now;
        if can_expire {
            self.watch.invalidate_at(if must_write { now + RENEW_INTERVAL } else { due });
        }
        if !must_write {
            return Ok(true);
        }

        *self.held_at.lock() = Some(now);
        self.write(lease, record).await
    }

    /// Lets another holder acquire `lease` at once, if this one has it.
    pub async fn release<T: Serialize>(&self, lease: &Lease<T>) -> Result<bool, BackendError> {
        let record = Record { holder: String::new(), ..self.record(lease) };
        if lease.holder == Holder::Local { self.write(lease, record).await } else { Ok(false) }
    }

    /// Deletes `lease`, if this holder has it.
    pub async fn delete<T>(&self, lease: &Lease<T>) -> Result<(), BackendError> {
        if lease.holder == Holder::Local { self.backend.delete(&lease.store, &lease.key).await } else { Ok(()) }
    }

    /// Whether the store has been unavailable for a while.
    pub fn is_in_outage(&self) -> bool {
        self.watch.unanswered_since().borrow().is_some_and(|since| since.elapsed() > OUTAGE_AFTER)
    }

    /// Starts the expiry of all leases again.
    pub fn reset(&self) {
        self.observed.lock().clear();
    }

    /// Returns the record by which this holder has `lease`, unbound and not renewed.
    fn record<'a, T>(&self, lease: &'a Lease<T>) -> Record<&'a T> {
        Record {
            holder: self.holder.clone(),
            renewed_at: lease.renewed_at,
            data: &lease.data,
            container: self.container.clone(),
            is_bound: false,
        }
    }

    async fn write<T: Serialize>(&self, lease: &Lease<T>, mut record: Record<&T>) -> Result<bool, BackendError> {
        record.renewed_at = self.now().max(lease.renewed_at.saturating_add(1));
        let value = serde_json::to_vec(&record).map_err(|error| BackendError::Other(error.to_string()))?;
        self.backend.compare_and_swap(&lease.store, &lease.key, lease.stored.as_deref(), value).await
    }

    /// Returns `None` for a missing or unreadable lease.
    async fn observe<T: DeserializeOwned>(
        &self,
        store: &str,
        key: &str,
        stored: Option<Vec<u8>>,
    ) -> Result<Option<Lease<T>>, BackendError> {
        let record = stored.as_deref().and_then(|stored| serde_json::from_slice(stored).ok());
        let Some(Record { holder, renewed_at, data, container, is_bound }) = record else { return Ok(None) };

        let age = Duration::from_millis(self.now().saturating_sub(renewed_at));
        let mut is_stale = age >= STALE_AFTER;
        let holder = if holder == self.holder {
            Holder::Local
        } else if holder.is_empty() {
            Holder::Vacant
        } else if is_bound && self.backend.is_running(&container).await? {
            if let Some(observed) = self.observed.lock().get_mut(store) {
                observed.remove(key);
            }
            is_stale = false;
            Holder::Other
        } else if self.has_expired(store, key, renewed_at, is_bound) {
            Holder::Vacant
        } else {
            Holder::Other
        };

        if holder == Holder::Vacant && !is_stale {
            self.watch.invalidate_at(Instant::now() + STALE_AFTER.saturating_sub(age));
        }
        Ok(Some(Lease { store: store.into(), key: key.into(), holder, data, is_stale, is_bound, renewed_at, stored }))
    }

    fn has_expired(&self, store: &str, key: &str, renewed_at: u64, is_bound: bool) -> bool {
        let now = Instant::now();
        let mut observed = self.observed.lock();
        let entry = observed.entry(store.into()).or_default().entry(key.into());
        // The cluster has taken a while to notice that the container is not running. If it is wrong, the holder renews at once.
        let missed = if is_bound { MISSED_RENEWALS_MAX - 1 } else { 0 };
        let observation = entry.or_insert(Observation { renewed_at, missed, counted_at: now });

        let has_expired = observation.has_expired(renewed_at, now);
        if !has_expired {
            self.watch.invalidate_at(observation.counted_at + RENEW_INTERVAL);
        }
        has_expired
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
    fn record_of_0_1_is_unbound() {
        let record: Record<u8> = serde_json::from_str(r#"{"holder":"pod","renewed_at":7,"data":1}"#).unwrap();
        let rewritten = r#"{"holder":"pod","renewed_at":7,"data":1,"container":"","is_bound":false}"#;
        assert_eq!(serde_json::to_string(&record).unwrap(), rewritten);
    }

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
