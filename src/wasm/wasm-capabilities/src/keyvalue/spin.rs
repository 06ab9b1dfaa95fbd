//! Adapters for the three versions of Spin's key-value interface.

use std::future;

use futures::stream;
use wasmtime::component::{Accessor, FutureReader, Resource, StreamReader};

use super::{
    bindings::{
        fermyon::{spin::key_value as v1, spin2_0_0::key_value as v2},
        spin::key_value::key_value as v3,
    },
    store::{Error, Store},
};
use crate::{
    CapabilitiesCtxView, HasCapabilities, Outcome,
    database::{Batch, cloned_resource, row_stream},
};

/// Maximum number of stores that an instance has open through the unversioned interface.
const HANDLES_MAX: usize = 256;

/// The open stores of the unversioned interface, whose handles are plain integers that a guest can make up.
#[derive(Default)]
pub(crate) struct StoreHandles(Vec<Option<Store>>);

impl StoreHandles {
    fn insert(&mut self, store: Store) -> Option<u32> {
        if self.0.len() < HANDLES_MAX && self.0.iter().all(Option::is_some) {
            self.0.push(None);
        }
        let (handle, slot) = (0..).zip(&mut self.0).find(|(_, slot)| slot.is_none())?;
        *slot = Some(store);
        Some(handle)
    }

    fn get(&self, handle: u32) -> Option<&Store> {
        self.0.get(handle as usize)?.as_ref()
    }

    fn remove(&mut self, handle: u32) {
        if let Some(slot) = self.0.get_mut(handle as usize) {
            *slot = None;
        }
    }
}

impl From<Error> for v1::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            error => Self::Io(error.to_string()),
        }
    }
}

impl v1::Host for CapabilitiesCtxView<'_> {
    async fn open(&mut self, name: String) -> Outcome<u32, v1::Error> {
        let store = self.key_value()?.open(&name).map_err(Into::into);
        Ok(store.and_then(|store| self.state.key_value.insert(store).ok_or(v1::Error::StoreTableFull)))
    }

    async fn get(&mut self, handle: u32, key: String) -> Outcome<Vec<u8>, v1::Error> {
        let Some(store) = self.state.key_value.get(handle) else { return Ok(Err(v1::Error::InvalidStore)) };
        Ok(store.get(&key).await.map_err(Into::into).and_then(|value| value.ok_or(v1::Error::NoSuchKey)))
    }

    async fn set(&mut self, handle: u32, key: String, value: Vec<u8>) -> Outcome<(), v1::Error> {
        let Some(store) = self.state.key_value.get(handle) else { return Ok(Err(v1::Error::InvalidStore)) };
        Ok(store.set(&key, value).await.map_err(Into::into))
    }

    async fn delete(&mut self, handle: u32, key: String) -> Outcome<(), v1::Error> {
        let Some(store) = self.state.key_value.get(handle) else { return Ok(Err(v1::Error::InvalidStore)) };
        Ok(store.delete(&key).await.map_err(Into::into))
    }

    async fn exists(&mut self, handle: u32, key: String) -> Outcome<bool, v1::Error> {
        let Some(store) = self.state.key_value.get(handle) else { return Ok(Err(v1::Error::InvalidStore)) };
        Ok(store.exists(&key).await.map_err(Into::into))
    }

    async fn get_keys(&mut self, handle: u32) -> Outcome<Vec<String>, v1::Error> {
        let Some(store) = self.state.key_value.get(handle) else { return Ok(Err(v1::Error::InvalidStore)) };
        Ok(store.all_keys().await.map(|(keys, _)| keys).map_err(Into::into))
    }

    async fn close(&mut self, handle: u32) -> wasmtime::Result<()> {
        self.state.key_value.remove(handle);
        Ok(())
    }
}

impl From<Error> for v2::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            error => Self::Other(error.to_string()),
        }
    }
}

impl v2::Host for CapabilitiesCtxView<'_> {}

impl v2::HostStore for CapabilitiesCtxView<'_> {
    async fn open(&mut self, name: String) -> Outcome<Resource<Store>, v2::Error> {
        let store = self.key_value()?.open(&name);
        self.push_ok(store)
    }

    async fn get(&mut self, this: Resource<Store>, key: String) -> Outcome<Option<Vec<u8>>, v2::Error> {
        Ok(self.table.get(&this)?.get(&key).await.map_err(Into::into))
    }

    async fn set(&mut self, this: Resource<Store>, key: String, value: Vec<u8>) -> Outcome<(), v2::Error> {
        Ok(self.table.get(&this)?.set(&key, value).await.map_err(Into::into))
    }

    async fn delete(&mut self, this: Resource<Store>, key: String) -> Outcome<(), v2::Error> {
        Ok(self.table.get(&this)?.delete(&key).await.map_err(Into::into))
    }

    async fn exists(&mut self, this: Resource<Store>, key: String) -> Outcome<bool, v2::Error> {
        Ok(self.table.get(&this)?.exists(&key).await.map_err(Into::into))
    }

    async fn get_keys(&mut self, this: Resource<Store>) -> Outcome<Vec<String>, v2::Error> {
        Ok(self.table.get(&this)?.all_keys().await.map(|(keys, _)| keys).map_err(Into::into))
    }

    async fn drop(&mut self, this: Resource<Store>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl From<Error> for v3::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::AccessDenied => Self::AccessDenied,
            error => Self::Other(error.to_string()),
        }
    }
}

impl v3::Host for CapabilitiesCtxView<'_> {}

impl v3::HostStore for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Store>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl<T: 'static> v3::HostStoreWithStore<T> for HasCapabilities {
    async fn open(accessor: &Accessor<T, Self>, name: String) -> Outcome<Resource<Store>, v3::Error> {
        accessor.with(|mut access| {
            let mut view = access.get();
            let store = view.key_value()?.open(&name);
            view.push_ok(store)
        })
    }

    async fn get(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
        key: String,
    ) -> Outcome<Option<Vec<u8>>, v3::Error> {
        Ok(cloned_resource(accessor, &this)?.get(&key).await.map_err(Into::into))
    }

    async fn set(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
        key: String,
        value: Vec<u8>,
    ) -> Outcome<(), v3::Error> {
        Ok(cloned_resource(accessor, &this)?.set(&key, value).await.map_err(Into::into))
    }

    async fn delete(accessor: &Accessor<T, Self>, this: Resource<Store>, key: String) -> Outcome<(), v3::Error> {
        Ok(cloned_resource(accessor, &this)?.delete(&key).await.map_err(Into::into))
    }

    async fn exists(accessor: &Accessor<T, Self>, this: Resource<Store>, key: String) -> Outcome<bool, v3::Error> {
        Ok(cloned_resource(accessor, &this)?.exists(&key).await.map_err(Into::into))
    }

    async fn get_keys(
        accessor: &Accessor<T, Self>,
        this: Resource<Store>,
    ) -> wasmtime::Result<(StreamReader<String>, FutureReader<Result<(), v3::Error>>)> {
        let (batch, result) = match cloned_resource(accessor, &this)?.all_keys().await {
            Ok((rows, charge)) => (Some(Batch { rows, charge }), Ok(())),
            Err(error) => (None, Err(v3::Error::from(error))),
        };
        accessor.with(|mut access| {
            let keys = StreamReader::new(&mut access, row_stream(stream::iter(batch)))?;
            Ok((keys, FutureReader::new(&mut access, future::ready(wasmtime::Result::<_>::Ok(result)))?))
        })
    }
}
