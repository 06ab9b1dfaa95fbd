//! The adapter for `wasmcloud:blobstore@0.1.0`, whose calls are async and whose bodies are streams.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;
use wasmtime::{
    StoreContextMut,
    component::{Accessor, Resource, Source, StreamConsumer, StreamReader, StreamResult},
};

use super::{
    Blobstore, CHUNK_BYTES, Error,
    async_wit::{
        blobstore, container,
        types::{self, ContainerMetadata, ObjectId, ObjectMetadata},
    },
    files::Files,
    incoming::IncomingValue,
    names::Name,
};
use crate::{
    CapabilitiesCtxView, HasCapabilities, Outcome,
    charge::Charge,
    database::{Batch, cloned_resource, row_stream, try_row_stream},
};

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;

type Reply<R> = Outcome<R, types::Error>;

impl From<Error> for types::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::NoSuchContainer(_) => Self::NoSuchContainer,
            Error::ContainerExists(_) => Self::ContainerAlreadyExists,
            Error::NoSuchObject(_) => Self::NoSuchObject,
            Error::TooManyTransfers => Self::QuotaExceeded,
            Error::Io(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                Self::QuotaExceeded
            }
            error => Self::Other(error.to_string()),
        }
    }
}

fn object_id(id: ObjectId) -> Result<(Name, Name), Error> {
    Ok((Name::new(id.container)?, Name::new(id.object)?))
}

fn resolve<T: 'static>(
    store: &Accessor<T, HasCapabilities>,
    this: &Resource<Name>,
) -> wasmtime::Result<(Blobstore, Name)> {
    Ok((store.with(|mut access| access.get().blobstore())?, cloned_resource(store, this)?))
}

async fn with_files<T: 'static, R: Send + 'static>(
    store: &Accessor<T, HasCapabilities>,
    operation: impl FnOnce(&Files) -> Result<R, Error> + Send + 'static,
) -> Reply<R> {
    let blobstore = store.with(|mut access| access.get().blobstore())?;
    Ok(blobstore.run(operation).await.map_err(Into::into))
}

async fn with_container<T: 'static, R: Send + 'static>(
    store: &Accessor<T, HasCapabilities>,
    this: Resource<Name>,
    operation: impl FnOnce(&Files, Name) -> Result<R, Error> + Send + 'static,
) -> Reply<R> {
    let (blobstore, container) = resolve(store, &this)?;
    Ok(blobstore.run(move |files| operation(files, container)).await.map_err(Into::into))
}

impl types::Host for CapabilitiesCtxView<'_> {}

impl blobstore::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> blobstore::HostWithStore<T> for HasCapabilities {
    async fn create_container(store: &Accessor<T, Self>, name: String) -> Reply<Resource<Name>> {
        let container = with_files(store, |files| {
            let name = Name::new(name)?;
            if files.has_container(&name)? {
                return Err(Error::ContainerExists(name.name));
            }
            files.create_container(&name).map(|()| name)
        });
        let container = container.await?;
        store.with(|mut access| access.get().push_ok(container))
    }

    async fn get_container(store: &Accessor<T, Self>, name: String) -> Reply<Resource<Name>> {
        let find = |files: &Files| Name::new(name).and_then(|name| files.container_created_at(&name).map(|_| name));
        let container = with_files(store, find).await?;
        store.with(|mut access| access.get().push_ok(container))
    }

    async fn delete_container(store: &Accessor<T, Self>, name: String) -> Reply<()> {
        with_files(store, |files| files.delete_container(&Name::new(name)?)).await
    }

    async fn container_exists(store: &Accessor<T, Self>, name: String) -> Reply<bool> {
        with_files(store, |files| files.has_container(&Name::new(name)?)).await
    }

    async fn copy_object(store: &Accessor<T, Self>, from: ObjectId, to: ObjectId) -> Reply<()> {
        with_files(store, |files| files.copy_object(&object_id(from)?, &object_id(to)?)).await
    }

    async fn move_object(store: &Accessor<T, Self>, from: ObjectId, to: ObjectId) -> Reply<()> {
        with_files(store, |files| files.move_object(&object_id(from)?, &object_id(to)?)).await
    }
}

impl container::Host for CapabilitiesCtxView<'_> {}

impl container::HostContainer for CapabilitiesCtxView<'_> {
    async fn drop(&mut self, this: Resource<Name>) -> wasmtime::Result<()> {
        self.table.delete(this)?;
        Ok(())
    }
}

impl<T: 'static> container::HostContainerWithStore<T> for HasCapabilities {
    async fn name(store: &Accessor<T, Self>, this: Resource<Name>) -> Reply<String> {
        Ok(Ok(resolve(store, &this)?.1.name))
    }

    async fn info(store: &Accessor<T, Self>, this: Resource<Name>) -> Reply<ContainerMetadata> {
        with_container(store, this, |files, container| {
            let created_at = files.container_created_at(&container)?.saturating_mul(NANOSECONDS_PER_SECOND);
            Ok(ContainerMetadata { name: container.name, created_at })
        })
        .await
    }

    async fn get_data(
        store: &Accessor<T, Self>,
        this: Resource<Name>,
        name: String,
        start: u64,
        end: u64,
    ) -> Reply<StreamReader<u8>> {
        let (blobstore, container) = resolve(store, &this)?;
        let value = match async { IncomingValue::open(&blobstore, container, Name::new(name)?, start, end).await }.await
        {
            Ok(value) => value,
            Err(error) => return Ok(Err(error.into())),
        };

        let batches = value.into_chunks().map(move |chunk| {
            let rows = chunk?;
            Ok(Batch { charge: Charge::of(&blobstore.host, rows.len())?, rows })
        });
        store.with(|access| StreamReader::new(access, try_row_stream(batches))).map(Ok)
    }

    async fn write_data(
        store: &Accessor<T, Self>,
        this: Resource<Name>,
        name: String,
        data: StreamReader<u8>,
    ) -> Reply<()> {
        let (blobstore, container) = resolve(store, &this)?;
        let (sender, chunks) = mpsc::channel(1);
        store.with(|access| data.pipe(access, ChunkSender(PollSender::new(sender))))?;
        Ok(upload(&blobstore, container, name, chunks).await.map_err(Into::into))
    }

    async fn list_objects(store: &Accessor<T, Self>, this: Resource<Name>) -> Reply<StreamReader<String>> {
        let (rows, charge) = match with_container(store, this, |files, container| files.list(&container)).await? {
            Ok(listing) => listing,
            Err(error) => return Ok(Err(error)),
        };
        store.with(|access| StreamReader::new(access, row_stream(stream::iter([Batch { rows, charge }])))).map(Ok)
    }

    async fn delete_object(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<()> {
        Self::delete_objects(store, this, vec![name]).await
    }

    async fn delete_objects(store: &Accessor<T, Self>, this: Resource<Name>, names: Vec<String>) -> Reply<()> {
        with_container(store, this, |files, container| files.delete_objects(&container, names)).await
    }

    async fn has_object(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<bool> {
        with_container(store, this, |files, container| files.has_object(&container, &Name::new(name)?)).await
    }

    async fn object_info(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<ObjectMetadata> {
        with_container(store, this, |files, container| {
            let object = Name::new(name)?;
            let (_, info) = files.open_object(&container, &object)?;
            let created_at = info.written_at.saturating_mul(NANOSECONDS_PER_SECOND);
            Ok(ObjectMetadata { name: object.name, container: container.name, created_at, size: info.size })
        })
        .await
    }

    async fn clear(store: &Accessor<T, Self>, this: Resource<Name>) -> Reply<()> {
        with_container(store, this, |files, container| files.clear(&container)).await
    }
}

/// Commits the object once the guest has closed its stream. A trap drops this future, which discards the upload.
async fn upload(
    blobstore: &Blobstore,
    container: Name,
    object: String,
    mut chunks: mpsc::Receiver<Vec<u8>>,
) -> Result<(), Error> {
    let id = (container, Name::new(object)?);
    let _transfer = blobstore.start_transfer()?;
    let _queued_chunk = Charge::of(&blobstore.host, CHUNK_BYTES)?;

    let mut file = blobstore.run(Files::start_upload).await?;
    while let Some(chunk) = chunks.recv().await {
        file = blobstore.run(move |_| Ok(file.append(&chunk).map(|()| file)?)).await?;
    }
    blobstore.run(move |files| files.commit(file, &id)).await
}

/// Passes a guest's stream to [`upload`], at the pace of the disk. wasmtime drops it at the end of the stream.
struct ChunkSender(PollSender<Vec<u8>>);

impl<T> StreamConsumer<T> for ChunkSender {
    type Item = u8;

    fn poll_consume(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        store: StoreContextMut<'_, T>,
        source: Source<'_, u8>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        match self.0.poll_reserve(context) {
            Poll::Pending if finish => return Poll::Ready(Ok(StreamResult::Cancelled)),
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Err(_upload_failed)) => return Poll::Ready(Ok(StreamResult::Dropped)),
            Poll::Ready(Ok(())) => {}
        }

        let mut source = source.as_direct(store);
        let length = source.remaining().len().min(CHUNK_BYTES);
        let is_sent = self.0.send_item(source.remaining()[..length].to_vec()).is_ok();
        source.mark_read(length);
        Poll::Ready(Ok(if is_sent { StreamResult::Completed } else { StreamResult::Dropped }))
    }
}
