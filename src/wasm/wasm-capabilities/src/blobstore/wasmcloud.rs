//! The adapter for `wasmcloud:blobstore@0.1.0`, whose calls are async and whose bodies are streams.

use std::{
    io,
    pin::Pin,
    sync::Arc,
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
    backend::Backend,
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

async fn with_backend<T: 'static, R, F: Future<Output = Result<R, Error>>>(
    store: &Accessor<T, HasCapabilities>,
    operation: impl FnOnce(Arc<dyn Backend>) -> F,
) -> Reply<R> {
    let blobstore = store.with(|mut access| access.get().blobstore())?;
    Ok(operation(blobstore.backend).await.map_err(Into::into))
}

async fn with_container<T: 'static, R, F: Future<Output = Result<R, Error>>>(
    store: &Accessor<T, HasCapabilities>,
    this: Resource<Name>,
    operation: impl FnOnce(Arc<dyn Backend>, Name) -> F,
) -> Reply<R> {
    let (blobstore, container) = resolve(store, &this)?;
    Ok(operation(blobstore.backend, container).await.map_err(Into::into))
}

impl types::Host for CapabilitiesCtxView<'_> {}

impl blobstore::Host for CapabilitiesCtxView<'_> {}

impl<T: 'static> blobstore::HostWithStore<T> for HasCapabilities {
    async fn create_container(store: &Accessor<T, Self>, name: String) -> Reply<Resource<Name>> {
        let container = with_backend(store, async |backend| {
            let name = Name::new(name)?;
            if backend.has_container(name.clone()).await? {
                return Err(Error::ContainerExists(name.name));
            }
            backend.create_container(name.clone()).await.map(|()| name)
        });
        let container = container.await?;
        store.with(|mut access| access.get().push_ok(container))
    }

    async fn get_container(store: &Accessor<T, Self>, name: String) -> Reply<Resource<Name>> {
        let find = |backend: Arc<dyn Backend>| async move {
            let name = Name::new(name)?;
            backend.container_created_at(name.clone()).await.map(|_| name)
        };
        let container = with_backend(store, find).await?;
        store.with(|mut access| access.get().push_ok(container))
    }

    async fn delete_container(store: &Accessor<T, Self>, name: String) -> Reply<()> {
        with_backend(store, async |backend| backend.delete_container(Name::new(name)?).await).await
    }

    async fn container_exists(store: &Accessor<T, Self>, name: String) -> Reply<bool> {
        with_backend(store, async |backend| backend.has_container(Name::new(name)?).await).await
    }

    async fn copy_object(store: &Accessor<T, Self>, from: ObjectId, to: ObjectId) -> Reply<()> {
        with_backend(store, async |backend| backend.copy_object(object_id(from)?, object_id(to)?).await).await
    }

    async fn move_object(store: &Accessor<T, Self>, from: ObjectId, to: ObjectId) -> Reply<()> {
        with_backend(store, async |backend| backend.move_object(object_id(from)?, object_id(to)?).await).await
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
        with_container(store, this, async |backend, container| {
            let created_at =
                backend.container_created_at(container.clone()).await?.saturating_mul(NANOSECONDS_PER_SECOND);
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
        let (rows, charge) =
            match with_container(store, this, async |backend, container| backend.list(container).await).await? {
                Ok(listing) => listing,
                Err(error) => return Ok(Err(error)),
            };
        store.with(|access| StreamReader::new(access, row_stream(stream::iter([Batch { rows, charge }])))).map(Ok)
    }

    async fn delete_object(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<()> {
        Self::delete_objects(store, this, vec![name]).await
    }

    async fn delete_objects(store: &Accessor<T, Self>, this: Resource<Name>, names: Vec<String>) -> Reply<()> {
        with_container(store, this, async |backend, container| backend.delete_objects(container, names).await).await
    }

    async fn has_object(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<bool> {
        with_container(store, this, async |backend, container| backend.has_object(container, Name::new(name)?).await)
            .await
    }

    async fn object_info(store: &Accessor<T, Self>, this: Resource<Name>, name: String) -> Reply<ObjectMetadata> {
        with_container(store, this, async |backend, container| {
            let object = Name::new(name)?;
            let (_, info) = backend.open_object(container.clone(), object.clone()).await?;
            let created_at = info.written_at.saturating_mul(NANOSECONDS_PER_SECOND);
            Ok(ObjectMetadata { name: object.name, container: container.name, created_at, size: info.size })
        })
        .await
    }

    async fn clear(store: &Accessor<T, Self>, this: Resource<Name>) -> Reply<()> {
        with_container(store, this, async |backend, container| backend.clear(container).await).await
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

    let mut file = blobstore.files.run(Files::start_upload).await?;
    while let Some(chunk) = chunks.recv().await {
        file = blobstore.files.run(move |_| Ok(file.append(&chunk).map(|()| file)?)).await?;
    }
    blobstore.backend.commit(file, id).await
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
        let length = source.remaining()?.len().min(CHUNK_BYTES);
        let is_sent = self.0.send_item(source.remaining()?[..length].to_vec()).is_ok();
        source.mark_read(length);
        Poll::Ready(Ok(if is_sent { StreamResult::Completed } else { StreamResult::Dropped }))
    }
}
