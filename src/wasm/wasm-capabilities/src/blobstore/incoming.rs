//! Reading an object.

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::sync::{Mutex, OwnedMutexGuard};
use wasmtime_wasi::p2::{DynInputStream, InputStream, Pollable, StreamError, StreamResult};

use super::{Blobstore, CHUNK_BYTES, Error, Transfer, backend::Content, names::Name};
use crate::charge::Charge;

/// A byte range of an open object.
pub struct IncomingValue {
    content: Content,
    unread: Range<u64>,
    _transfer: Transfer,
}

impl IncomingValue {
    /// Opens the bytes from `first` to `last` inclusive, as far as the object has them.
    pub(super) async fn open(
        blobstore: &Blobstore,
        container: Name,
        object: Name,
        first: u64,
        last: u64,
    ) -> Result<Self, Error> {
        if first > last {
            return Err(Error::InvalidRange { first, last });
        }

        let mut transfer = blobstore.start_transfer()?;
        let (content, info) = blobstore.backend.open_object(container, object).await?;
        transfer.buffer.grow(content.chunk_bytes().saturating_sub(CHUNK_BYTES))?;
        Ok(Self { content, unread: first.min(info.size)..last.saturating_add(1).min(info.size), _transfer: transfer })
    }

    pub(super) fn size(&self) -> u64 {
        self.unread.end - self.unread.start
    }

    pub(super) async fn read_all(self, blobstore: &Blobstore) -> Result<Vec<u8>, Error> {
        let size = usize::try_from(self.size()).unwrap_or(usize::MAX);
        let _charge = Charge::of(&blobstore.host, size)?;
        self.content.read(self.unread.start, size).await
    }

    pub(super) fn into_stream(self) -> DynInputStream {
        Box::new(BodyReader(Arc::new(Mutex::new(Download { value: self, chunk: Ok(Bytes::new()) }))))
    }

    /// Returns the bytes in chunks, which are read on demand.
    pub(super) fn into_chunks(self) -> impl Stream<Item = Result<Vec<u8>, Error>> {
        stream::try_unfold(self, |mut value| async move {
            if value.size() == 0 {
                return Ok(None);
            }
            Ok(Some((value.read_chunk().await?, value)))
        })
    }

    async fn read_chunk(&mut self) -> Result<Vec<u8>, Error> {
        let length = self.size().min(self.content.chunk_bytes() as u64) as usize;
        let bytes = self.content.read(self.unread.start, length).await?;
        self.unread.start += bytes.len() as u64;
        Ok(bytes)
    }
}

struct Download {
    value: IncomingValue,
    /// The part of the last chunk that the guest has not read.
    chunk: Result<Bytes, Error>,
}

/// The lock is held while a task reads the next chunk.
struct BodyReader(Arc<Mutex<Download>>);

/// Starts to read the next chunk if the last one is used up.
fn refill(mut download: OwnedMutexGuard<Download>) {
    if download.chunk.as_ref().is_ok_and(Bytes::is_empty) && download.value.size() > 0 {
        tokio::spawn(async move { download.chunk = download.value.read_chunk().await.map(Bytes::from) });
    }
}

#[async_trait]
impl Pollable for BodyReader {
    async fn ready(&mut self) {
        refill(self.0.clone().lock_owned().await);
        drop(self.0.lock().await);
    }
}

#[async_trait]
impl InputStream for BodyReader {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        let Ok(mut download) = self.0.clone().try_lock_owned() else { return Ok(Bytes::new()) };
        let at_end = download.value.size() == 0;
        let bytes = match &mut download.chunk {
            Err(error) => return Err(StreamError::LastOperationFailed(wasmtime::format_err!("{error}"))),
            Ok(chunk) if chunk.is_empty() && at_end => return Err(StreamError::Closed),
            Ok(chunk) => chunk.split_to(size.min(chunk.len())),
        };

        refill(download);
        Ok(bytes)
    }
}
