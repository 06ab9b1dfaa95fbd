//! Adapters for `wasi:keyvalue@0.2.0-draft` and `@0.2.0-draft2`.

use wasmtime::component::Resource;

use super::{
    backend::BackendError,
    bindings::wasi::{
        keyvalue0_2_0_draft::{self as draft, store::Error as DraftError},
        keyvalue0_2_0_draft2::{self as draft2, atomics::CasError, store::Error as Draft2Error},
    },
    store::{Error, Snapshot, Store, Swap},
};
use crate::{CapabilitiesCtxView, Outcome};

/// A bucket of `0.2.0-draft`, whose cursors are integers.
///
/// The cursor is a page number, so it stays valid in another instance, which reads the earlier pages again.
pub struct DraftBucket {
    store: Store,
    /// The number and the backend's cursor of the page after the last one that was read.
    next_page: Option<(u64, String)>,
}

impl DraftBucket {
    pub(super) fn new(store: Store) -> Self {
        Self { store, next_page: None }
    }

    pub(super) async fn page(&mut self, wanted: u64) -> Result<draft::store::KeyResponse, Error> {
        let (mut number, mut cursor) = match self.next_page.take() {
            Some((number, cursor)) if number <= wanted => (number, Some(cursor)),
            _ => (0, None),
        };
        loop {
            let page = self.store.list_keys(cursor.as_deref()).await?;
            if number == wanted {
                self.next_page = page.cursor.map(|cursor| (number + 1, cursor));
                let cursor = self.next_page.as_ref().map(|(number, _)| *number);
                return Ok(draft::store::KeyResponse { keys: page.keys, cursor });
            }
            if page.cursor.is_none() {
                return Ok(draft::store::KeyResponse { keys: Vec::new(), cursor: None });
            }
            (number, cursor) = (number + 1, page.cursor);
        }
    }

    async fn increment(&self, key: &str, delta: u64) -> Result<u64, Error> {
        let delta = i64::try_from(delta).map_err(|_| BackendError::Overflow)?;
        u64::try_from(self.store.increment(key, delta).await?).map_err(|_| Error::NegativeCounter)
    }
}

impl From<Error> for DraftError {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            error => Self::Other(error.to_string()),
        }
    }
}

impl draft::store::Host for CapabilitiesCtxView<'_> {
    async fn open(&mut self, name: String) -> Outcome<Resource<DraftBucket>, DraftError> {
        let bucket = self.key_value()?.open(&name).map(DraftBucket::new);
        self.push_ok(bucket)
    }
}

impl draft::store::HostBucket for CapabilitiesCtxView<'_> {
    async fn get(&mut self, this: Resource<DraftBucket>, key: String) -> Outcome<Option<Vec<u8>>, DraftError> {
        Ok(self.table.get(&this)?.store.get(&key).await.map_err(Into::into))
    }

    async fn set(&mut self, this: Resource<DraftBucket>, key: String, value: Vec<u8>) -> Outcome<(), DraftError> {
        Ok(self.table.get(&this)?.store.set(&key, value).await.map_err(Into::into))
    }

    async fn delete(&mut self, this: Resource<DraftBucket>, key: String) -> Outcome<(), DraftError> {
        Ok(self.table.get(&this)?.store.delete(&key).await.map_err(Into::into))
    }

    async fn exists(&mut self, this: Resource<DraftBucket>, key: String) -> Outcome<bool, DraftError> {
        Ok(self.table.get(&this)?.store.exists(&key).await.map_err(Into::into))
    }

    async fn list_keys(
        &mut self,
        this: Resource<DraftBucket>,
        cursor: Option<u64>,
    ) -> Outcome<draft::store::KeyResponse, DraftError> {
        Ok(self.table.get_mut(&this)?.page(cursor.unwrap_or(0)).await.map_err(Into::into))
    }

    async fn drop(&mut self, this: Resource<DraftBucket>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl draft::atomics::Host for CapabilitiesCtxView<'_> {
    async fn increment(&mut self, bucket: Resource<DraftBucket>, key: String, delta: u64) -> Outcome<u64, DraftError> {
        Ok(self.table.get(&bucket)?.increment(&key, delta).await.map_err(Into::into))
    }
}

impl draft::batch::Host for CapabilitiesCtxView<'_> {
    async fn get_many(
        &mut self,
        bucket: Resource<DraftBucket>,
        keys: Vec<String>,
    ) -> Outcome<Vec<Option<(String, Vec<u8>)>>, DraftError> {
        let values = self.table.get(&bucket)?.store.get_many(&keys).await.map_err(Into::into);
        Ok(values.map(|values| keys.into_iter().zip(values).map(|(key, value)| Some((key, value?))).collect()))
    }

    async fn set_many(
        &mut self,
        bucket: Resource<DraftBucket>,
        entries: Vec<(String, Vec<u8>)>,
    ) -> Outcome<(), DraftError> {
        Ok(self.table.get(&bucket)?.store.set_many(entries).await.map_err(Into::into))
    }

    async fn delete_many(&mut self, bucket: Resource<DraftBucket>, keys: Vec<String>) -> Outcome<(), DraftError> {
        Ok(self.table.get(&bucket)?.store.delete_many(&keys).await.map_err(Into::into))
    }
}

impl From<Error> for Draft2Error {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            error => Self::Other(error.to_string()),
        }
    }
}

impl draft2::store::Host for CapabilitiesCtxView<'_> {
    async fn open(&mut self, name: String) -> Outcome<Resource<Store>, Draft2Error> {
        let store = self.key_value()?.open(&name);
        self.push_ok(store)
    }
}

impl draft2::store::HostBucket for CapabilitiesCtxView<'_> {
    async fn get(&mut self, this: Resource<Store>, key: String) -> Outcome<Option<Vec<u8>>, Draft2Error> {
        Ok(self.table.get(&this)?.get(&key).await.map_err(Into::into))
    }

    async fn set(&mut self, this: Resource<Store>, key: String, value: Vec<u8>) -> Outcome<(), Draft2Error> {
        Ok(self.table.get(&this)?.set(&key, value).await.map_err(Into::into))
    }

    async fn delete(&mut self, this: Resource<Store>, key: String) -> Outcome<(), Draft2Error> {
        Ok(self.table.get(&this)?.delete(&key).await.map_err(Into::into))
    }

    async fn exists(&mut self, this: Resource<Store>, key: String) -> Outcome<bool, Draft2Error> {
        Ok(self.table.get(&this)?.exists(&key).await.map_err(Into::into))
    }

    async fn list_keys(
        &mut self,
        this: Resource<Store>,
        cursor: Option<String>,
    ) -> Outcome<draft2::store::KeyResponse, Draft2Error> {
        let page = self.table.get(&this)?.list_keys(cursor.as_deref()).await.map_err(Into::into);
        Ok(page.map(|page| draft2::store::KeyResponse { keys: page.keys, cursor: page.cursor }))
    }

    async fn drop(&mut self, this: Resource<Store>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl draft2::atomics::Host for CapabilitiesCtxView<'_> {
    async fn increment(&mut self, bucket: Resource<Store>, key: String, delta: i64) -> Outcome<i64, Draft2Error> {
        Ok(self.table.get(&bucket)?.increment(&key, delta).await.map_err(Into::into))
    }

    async fn swap(&mut self, cas: Resource<Snapshot>, value: Vec<u8>) -> Outcome<(), CasError> {
        let snapshot = self.table.delete(cas)?;
        Ok(match snapshot.swap(value).await {
            Ok(Swap::Done) => Ok(()),
            Ok(Swap::Conflict(snapshot)) => Err(CasError::CasFailed(self.table.push(snapshot)?)),
            Err(error) => Err(CasError::StoreError(error.into())),
        })
    }
}

impl draft2::atomics::HostCas for CapabilitiesCtxView<'_> {
    async fn new(&mut self, bucket: Resource<Store>, key: String) -> Outcome<Resource<Snapshot>, Draft2Error> {
        let snapshot = self.table.get(&bucket)?.snapshot(&key).await;
        self.push_ok(snapshot)
    }

    async fn current(&mut self, this: Resource<Snapshot>) -> Outcome<Option<Vec<u8>>, Draft2Error> {
        Ok(Ok(self.table.get(&this)?.value.clone()))
    }

    async fn drop(&mut self, this: Resource<Snapshot>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl draft2::batch::Host for CapabilitiesCtxView<'_> {
    async fn get_many(
        &mut self,
        bucket: Resource<Store>,
        keys: Vec<String>,
    ) -> Outcome<Vec<(String, Option<Vec<u8>>)>, Draft2Error> {
        let values = self.table.get(&bucket)?.get_many(&keys).await.map_err(Into::into);
        Ok(values.map(|values| keys.into_iter().zip(values).collect()))
    }

    async fn set_many(&mut self, bucket: Resource<Store>, entries: Vec<(String, Vec<u8>)>) -> Outcome<(), Draft2Error> {
        Ok(self.table.get(&bucket)?.set_many(entries).await.map_err(Into::into))
    }

    async fn delete_many(&mut self, bucket: Resource<Store>, keys: Vec<String>) -> Outcome<(), Draft2Error> {
        Ok(self.table.get(&bucket)?.delete_many(&keys).await.map_err(Into::into))
    }
}
