//! The adapter for `wasmcloud:keyvalue@0.2.0`, whose entries have versions and can expire.

use wasmtime::component::{Accessor, Resource};

use super::{
    backend::BackendError,
    bindings::wasmcloud::keyvalue::{
        atomics, batch,
        cas::{self, CasOptions, CasResult},
        store,
        types::{self, Error as WitError, KeyResponse, SetOptions},
    },
    expiring::Entry,
    store::{Error, Snapshot, Store, Swap},
};
use crate::{CapabilitiesCtxView, HasCapabilities, Outcome, database::cloned_resource};

impl From<Error> for WitError {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            Error::Backend(BackendError::Quota(_)) => Self::QuotaExceeded,
            Error::Backend(BackendError::Unavailable(_)) => Self::StoreUnavailable,
            error => Self::Other(error.to_string()),
        }
    }
}

/// Returns the entry of `snapshot`, unless it has expired.
fn live_entry(store: &Store, snapshot: &Snapshot) -> Option<Entry> {
    Entry::decode(snapshot.value.as_ref()?, store.now())
}

async fn get(store: &Store, key: &str) -> Result<Option<Vec<u8>>, Error> {
    Ok(store.get(key).await?.and_then(|stored| Entry::decode(&stored, store.now())).map(|entry| entry.value))
}

async fn set(store: &Store, key: &str, value: Vec<u8>, options: Option<SetOptions>) -> Result<(), WitError> {
    let SetOptions { ttl_ms, if_not_exists } = options.unwrap_or(SetOptions { ttl_ms: None, if_not_exists: false });
    if ttl_ms.is_some() && !store.deletes_expired() {
        return Err(Error::from(BackendError::Unsupported("expiry")).into());
    }

    let stored = Entry { value, expires_at: ttl_ms.map(|ttl| store.now().saturating_add_unsigned(ttl)) }.encode();
    if !if_not_exists {
        return Ok(store.set(key, stored).await?);
    }

    // An expired entry counts as missing, and its deletion can cause a conflict.
    let mut snapshot = store.snapshot(key).await?;
    while live_entry(store, &snapshot).is_none() {
        match snapshot.swap(stored.clone()).await? {
            Swap::Done => return Ok(()),
            Swap::Conflict(current) => snapshot = current,
        }
    }
    Err(WitError::PreconditionFailed)
}

async fn increment(store: &Store, key: &str, delta: i64) -> Result<i64, Error> {
    match store.increment(key, delta).await {
        Err(Error::Backend(BackendError::NotACounter)) => {}
        result => return result,
    }

    // The backend does not look past a header. The counter keeps its expiration.
    let mut snapshot = store.snapshot(key).await?;
    loop {
        let entry = live_entry(store, &snapshot).unwrap_or_else(|| Entry::permanent(b"0".to_vec()));
        let counter = str::from_utf8(&entry.value).ok().and_then(|text| text.parse::<i64>().ok());
        let sum = counter.ok_or(BackendError::NotACounter)?.checked_add(delta).ok_or(BackendError::Overflow)?;
        match snapshot.swap(Entry { value: sum.to_string().into(), ..entry }.encode()).await? {
            Swap::Done => return Ok(sum),
            Swap::Conflict(current) => snapshot = current,
        }
    }
}

/// Reads the revision first. After a write between the two reads, a swap with it is therefore stale.
async fn current(store: &Store, key: &str) -> Result<(Snapshot, Option<cas::Entry>), Error> {
    let version = store.revision(key).await?.unwrap_or_default().to_string();
    let snapshot = store.snapshot(key).await?;
    let entry = live_entry(store, &snapshot).map(|entry| cas::Entry { value: entry.value, version });
    Ok((snapshot, entry))
}

async fn swap(store: &Store, key: &str, value: Vec<u8>, options: CasOptions) -> Result<CasResult, WitError> {
    let CasOptions { require_version, require_value } = options;
    if require_version.is_none() && require_value.is_none() {
        return Err(WitError::InvalidArgument);
    }

    let (snapshot, entry) = current(store, key).await?;
    let meets_conditions = entry.as_ref().is_some_and(|entry| {
        require_version.as_ref().is_none_or(|version| *version == entry.version)
            && require_value.is_none_or(|value| value == entry.value)
    });
    if !meets_conditions {
        return Ok(CasResult::Stale(entry));
    }

    let stored = Entry::permanent(value).encode();
    let is_swapped = match require_version.and_then(|version| version.parse().ok()) {
        Some(revision) => snapshot.swap_revision(revision, stored).await?,
        None => matches!(snapshot.swap(stored).await?, Swap::Done),
    };
    Ok(if is_swapped { CasResult::Swapped } else { CasResult::Stale(current(store, key).await?.1) })
}

impl types::Host for CapabilitiesCtxView<'_> {}
impl store::Host for CapabilitiesCtxView<'_> {}
impl atomics::Host for CapabilitiesCtxView<'_> {}
impl cas::Host for CapabilitiesCtxView<'_> {}
impl batch::Host for CapabilitiesCtxView<'_> {}

impl types::HostBucket for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Store>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl<T: 'static> store::HostWithStore<T> for HasCapabilities {
    async fn open(accessor: &Accessor<T, Self>, name: String) -> Outcome<Resource<Store>, WitError> {
        accessor.with(|mut access| {
            let mut view = access.get();
            let store = view.key_value()?.open(&name);
            view.push_ok(store)
        })
    }
}

impl<T: 'static> types::HostBucketWithStore<T> for HasCapabilities {
    async fn get(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
        key: String,
    ) -> Outcome<Option<Vec<u8>>, WitError> {
        Ok(get(&cloned_resource(accessor, &this)?, &key).await.map_err(Into::into))
    }

    async fn set(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
        key: String,
        value: Vec<u8>,
        options: Option<SetOptions>,
    ) -> Outcome<(), WitError> {
        Ok(set(&cloned_resource(accessor, &this)?, &key, value, options).await)
    }

    async fn delete(accessor: &Accessor<T, Self>, this: Resource<Store>, key: String) -> Outcome<(), WitError> {
        Ok(cloned_resource(accessor, &this)?.delete(&key).await.map_err(Into::into))
    }

    async fn exists(accessor: &Accessor<T, Self>, this: Resource<Store>, key: String) -> Outcome<bool, WitError> {
        Ok(get(&cloned_resource(accessor, &this)?, &key).await.map(|value| value.is_some()).map_err(Into::into))
    }

    async fn list_keys(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
        prefix: Option<String>,
        cursor: Option<String>,
    ) -> Outcome<KeyResponse, WitError> {
        let page = cloned_resource(accessor, &this)?.list_keys(cursor.as_deref()).await.map_err(Into::into);
        Ok(page.map(|mut page| {
            page.keys.retain(|key| key.starts_with(prefix.as_deref().unwrap_or_default()));
            KeyResponse { keys: page.keys, cursor: page.cursor }
        }))
    }
}

impl<T: 'static> atomics::HostWithStore<T> for HasCapabilities {
    async fn increment(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        key: String,
        delta: i64,
    ) -> Outcome<i64, WitError> {
        Ok(increment(&cloned_resource(accessor, &bucket)?, &key, delta).await.map_err(Into::into))
    }
}

impl<T: 'static> cas::HostWithStore<T> for HasCapabilities {
    async fn current(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        key: String,
    ) -> Outcome<Option<cas::Entry>, WitError> {
        Ok(current(&cloned_resource(accessor, &bucket)?, &key).await.map(|(_, entry)| entry).map_err(Into::into))
    }

    async fn swap(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        key: String,
        value: Vec<u8>,
        options: CasOptions,
    ) -> Outcome<CasResult, WitError> {
        Ok(swap(&cloned_resource(accessor, &bucket)?, &key, value, options).await)
    }
}

impl<T: 'static> batch::HostWithStore<T> for HasCapabilities {
    async fn get_many(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        keys: Vec<String>,
    ) -> Outcome<Vec<Option<(String, Vec<u8>)>>, WitError> {
        let store = cloned_resource(accessor, &bucket)?;
        let values = store.get_many(&keys).await.map_err(Into::into);
        let pair = |(key, stored): (String, Option<Vec<u8>>)| Some((key, Entry::decode(&stored?, store.now())?.value));
        Ok(values.map(|values| keys.into_iter().zip(values).map(pair).collect()))
    }

    async fn set_many(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        entries: Vec<(String, Vec<u8>)>,
    ) -> Outcome<(), WitError> {
        let entries = entries.into_iter().map(|(key, value)| (key, Entry::permanent(value).encode())).collect();
        Ok(cloned_resource(accessor, &bucket)?.set_many(entries).await.map_err(Into::into))
    }

    async fn delete_many(
        accessor: &Accessor<T, Self>,
        bucket: Resource<Store>,
        keys: Vec<String>,
    ) -> Outcome<(), WitError> {
        Ok(cloned_resource(accessor, &bucket)?.delete_many(&keys).await.map_err(Into::into))
    }
}
