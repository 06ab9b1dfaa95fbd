//! The adapter for `wasi:blobstore@0.2.0-draft`.

use std::sync::Arc;

use wasmtime::component::Resource;
use wasmtime_wasi::p2::{DynInputStream, DynOutputStream};

use super::{
    Blobstore, Error,
    backend::Backend,
    incoming::IncomingValue,
    names::Name,
    outgoing::OutgoingValue,
    wit::{
        blobstore, container,
        types::{self, ContainerMetadata, ObjectId, ObjectMetadata},
    },
};
use crate::{CapabilitiesCtxView, Outcome, charge::Charge, configured};

/// The unread part of a listing.
pub struct ObjectNames {
    names: std::vec::IntoIter<String>,
    _charge: Charge,
}

impl CapabilitiesCtxView<'_> {
    pub(super) fn blobstore(&self) -> wasmtime::Result<Blobstore> {
        Ok(Blobstore::clone(configured(&self.state.container.blobstore)?))
    }

    async fn with_backend<R, F: Future<Output = Result<R, Error>>>(
        &mut self,
        operation: impl FnOnce(Arc<dyn Backend>) -> F,
    ) -> Outcome<R, String> {
        let backend = self.blobstore()?.backend;
        Ok(operation(backend).await.map_err(Into::into))
    }

    async fn with_container<R, F: Future<Output = Result<R, Error>>>(
        &mut self,
        container: Resource<Name>,
        operation: impl FnOnce(Arc<dyn Backend>, Name) -> F,
    ) -> Outcome<R, String> {
        let container = self.table.get(&container)?.clone();
        self.with_backend(move |backend| operation(backend, container)).await
    }
}

fn object_id(id: ObjectId) -> Result<(Name, Name), Error> {
    Ok((Name::new(id.container)?, Name::new(id.object)?))
}

impl blobstore::Host for CapabilitiesCtxView<'_> {
    async fn create_container(&mut self, name: String) -> Outcome<Resource<Name>, String> {
        let create = |backend: Arc<dyn Backend>| async move {
            let name = Name::new(name)?;
            backend.create_container(name.clone()).await.map(|()| name)
        };
        let container = self.with_backend(create).await?;
        self.push_ok(container)
    }

    async fn get_container(&mut self, name: String) -> Outcome<Resource<Name>, String> {
        let find = |backend: Arc<dyn Backend>| async move {
            let name = Name::new(name)?;
            backend.container_created_at(name.clone()).await.map(|_| name)
        };
        let container = self.with_backend(find).await?;
        self.push_ok(container)
    }

    async fn delete_container(&mut self, name: String) -> Outcome<(), String> {
        self.with_backend(async |backend| backend.delete_container(Name::new(name)?).await).await
    }

    async fn container_exists(&mut self, name: String) -> Outcome<bool, String> {
        self.with_backend(async |backend| backend.has_container(Name::new(name)?).await).await
    }

    async fn copy_object(&mut self, from: ObjectId, to: ObjectId) -> Outcome<(), String> {
        self.with_backend(async |backend| backend.copy_object(object_id(from)?, object_id(to)?).await).await
    }

    async fn move_object(&mut self, from: ObjectId, to: ObjectId) -> Outcome<(), String> {
        self.with_backend(async |backend| backend.move_object(object_id(from)?, object_id(to)?).await).await
    }
}

impl container::Host for CapabilitiesCtxView<'_> {}

impl container::HostContainer for CapabilitiesCtxView<'_> {
    async fn name(&mut self, this: Resource<Name>) -> Outcome<String, String> {
        Ok(Ok(self.table.get(&this)?.name.clone()))
    }

    async fn info(&mut self, this: Resource<Name>) -> Outcome<ContainerMetadata, String> {
        self.with_container(this, async |backend, container| {
            Ok(ContainerMetadata {
                created_at: backend.container_created_at(container.clone()).await?,
                name: container.name,
            })
        })
        .await
    }

    async fn get_data(
        &mut self,
        this: Resource<Name>,
        name: String,
        start: u64,
        end: u64,
    ) -> Outcome<Resource<IncomingValue>, String> {
        let blobstore = self.blobstore()?;
        let container = self.table.get(&this)?.clone();
        let value = async { IncomingValue::open(&blobstore, container, Name::new(name)?, start, end).await }.await;
        self.push_ok(value)
    }

    async fn write_data(
        &mut self,
        this: Resource<Name>,
        name: String,
        data: Resource<OutgoingValue>,
    ) -> Outcome<(), String> {
        let container = self.table.get(&this)?.clone();
        let value = self.table.get_mut(&data)?;
        Ok(async { value.set_destination(container, Name::new(name)?).await }.await.map_err(Into::into))
    }

    async fn list_objects(&mut self, this: Resource<Name>) -> Outcome<Resource<ObjectNames>, String> {
        let listing = self.with_container(this, async |backend, container| backend.list(container).await).await?;
        self.push_ok(listing.map(|(names, _charge)| ObjectNames { names: names.into_iter(), _charge }))
    }

    async fn delete_object(&mut self, this: Resource<Name>, name: String) -> Outcome<(), String> {
        self.delete_objects(this, vec![name]).await
    }

    async fn delete_objects(&mut self, this: Resource<Name>, names: Vec<String>) -> Outcome<(), String> {
        self.with_container(this, async |backend, container| backend.delete_objects(container, names).await).await
    }

    async fn has_object(&mut self, this: Resource<Name>, name: String) -> Outcome<bool, String> {
        self.with_container(this, async |backend, container| backend.has_object(container, Name::new(name)?).await)
            .await
    }

    async fn object_info(&mut self, this: Resource<Name>, name: String) -> Outcome<ObjectMetadata, String> {
        self.with_container(this, async |backend, container| {
            let object = Name::new(name)?;
            let (_, info) = backend.open_object(container.clone(), object.clone()).await?;
            Ok(ObjectMetadata {
                name: object.name,
                container: container.name,
                created_at: info.written_at,
                size: info.size,
            })
        })
        .await
    }

    async fn clear(&mut self, this: Resource<Name>) -> Outcome<(), String> {
        self.with_container(this, async |backend, container| backend.clear(container).await).await
    }

    async fn drop(&mut self, this: Resource<Name>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl container::HostStreamObjectNames for CapabilitiesCtxView<'_> {
    async fn read_stream_object_names(
        &mut self,
        this: Resource<ObjectNames>,
        len: u64,
    ) -> Outcome<(Vec<String>, bool), String> {
        let names = &mut self.table.get_mut(&this)?.names;
        let read = names.take(len.try_into().unwrap_or(usize::MAX)).collect();
        Ok(Ok((read, names.as_slice().is_empty())))
    }

    async fn skip_stream_object_names(
        &mut self,
        this: Resource<ObjectNames>,
        num: u64,
    ) -> Outcome<(u64, bool), String> {
        let names = &mut self.table.get_mut(&this)?.names;
        let skipped = names.take(num.try_into().unwrap_or(usize::MAX)).count();
        Ok(Ok((skipped as u64, names.as_slice().is_empty())))
    }

    async fn drop(&mut self, this: Resource<ObjectNames>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl types::Host for CapabilitiesCtxView<'_> {}

impl types::HostOutgoingValue for CapabilitiesCtxView<'_> {
    async fn new_outgoing_value(&mut self) -> wasmtime::Result<Resource<OutgoingValue>> {
        let value = OutgoingValue::new(self.blobstore()?);
        Ok(self.table.push(value)?)
    }

    async fn outgoing_value_write_body(
        &mut self,
        this: Resource<OutgoingValue>,
    ) -> Outcome<Resource<DynOutputStream>, ()> {
        let body = self.table.get_mut(&this)?.take_body();
        self.push_ok(body.ok_or(()))
    }

    async fn finish(&mut self, this: Resource<OutgoingValue>) -> Outcome<(), String> {
        let value = self.table.delete(this)?;
        Ok(value.finish().await.map_err(Into::into))
    }

    async fn drop(&mut self, this: Resource<OutgoingValue>) -> wasmtime::Result<()> {
        let value = self.table.delete(this)?;
        if let Err(error) = value.abandon().await {
            self.state.container.host.log(&format!("failed to write to the blobstore: {error}"));
        }
        Ok(())
    }
}

impl types::HostIncomingValue for CapabilitiesCtxView<'_> {
    async fn incoming_value_consume_sync(&mut self, this: Resource<IncomingValue>) -> Outcome<Vec<u8>, String> {
        let blobstore = self.blobstore()?;
        let value = self.table.delete(this)?;
        Ok(value.read_all(&blobstore).await.map_err(Into::into))
    }

    async fn incoming_value_consume_async(
        &mut self,
        this: Resource<IncomingValue>,
    ) -> Outcome<Resource<DynInputStream>, String> {
        let stream = self.table.delete(this)?.into_stream();
        Ok(Ok(self.table.push(stream)?))
    }

    async fn size(&mut self, this: Resource<IncomingValue>) -> wasmtime::Result<u64> {
        Ok(self.table.get(&this)?.size())
    }

    async fn drop(&mut self, this: Resource<IncomingValue>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}
