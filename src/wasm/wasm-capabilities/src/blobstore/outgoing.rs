//! Writing an object.
//!
//! Guests name the object (`write-data`) before or after they write the body, so the body goes to an upload file and
//! `finish` commits it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Mutex;
use wasmtime_wasi::p2::{DynOutputStream, OutputStream, Pollable, StreamError, StreamResult};

use super::{Blobstore, CHUNK_BYTES, Error, Transfer, files::UploadFile, names::Name};

/// The content of an object that is being written.
pub struct OutgoingValue {
    blobstore: Blobstore,
    upload: Arc<Mutex<Upload>>,
    body_taken: bool,
    destination: Option<Destination>,
}

struct Destination {
    /// The container and the object.
    id: (Name, Name),
    /// The size of the body when the destination was set.
    size: u64,
}

#[derive(Default)]
struct Upload {
    state: State,
    size: u64,
}

#[derive(Default)]
enum State {
    #[default]
    Empty,
    Writing(UploadFile, Transfer),
    Failed(Error),
    Closed,
}

impl OutgoingValue {
    pub(super) fn new(blobstore: Blobstore) -> Self {
        Self { blobstore, upload: Arc::default(), body_taken: false, destination: None }
    }

    /// Returns the body's stream, the first time only.
    pub(super) fn take_body(&mut self) -> Option<DynOutputStream> {
        if std::mem::replace(&mut self.body_taken, true) {
            return None;
        }
        Some(Box::new(BodyWriter { blobstore: self.blobstore.clone(), upload: self.upload.clone() }))
    }

    pub(super) async fn set_destination(&mut self, container: Name, object: Name) -> Result<(), Error> {
        if self.destination.is_some() {
            return Err(Error::AlreadyWritten);
        }
        self.destination = Some(Destination { id: (container, object), size: self.upload.lock().await.size });
        Ok(())
    }

    /// Commits the object. A value without a destination is discarded.
    pub(super) async fn finish(self) -> Result<(), Error> {
        let state = std::mem::replace(&mut self.upload.lock().await.state, State::Closed);
        let Some(Destination { id, .. }) = self.destination else { return Ok(()) };
        let blobstore = self.blobstore.clone();
        let (file, _transfer) = self.blobstore.files.run(move |_| state.into_file(&blobstore)).await?;
        self.blobstore.backend.commit(file, id).await
    }

    /// Handles a value that is dropped without `finish`, which aborts the write. The first revision of the draft had no
    /// `finish`, though: its guests write the whole body and then call `write-data`. Such a value is committed.
    pub(super) async fn abandon(self) -> Result<(), Error> {
        let size = self.upload.lock().await.size;
        if self.destination.as_ref().is_some_and(|destination| size > 0 && size == destination.size) {
            return self.finish().await;
        }
        self.upload.lock().await.state = State::Closed;
        self.destination.map_or(Ok(()), |destination| Err(Error::NotFinished(destination.id.1.name)))
    }
}

impl State {
    /// Returns the upload file, which is created on first use. This blocks.
    fn into_file(self, blobstore: &Blobstore) -> Result<(UploadFile, Transfer), Error> {
        match self {
            Self::Empty => {
                let transfer = blobstore.start_transfer()?;
                Ok((blobstore.files.start_upload()?, transfer))
            }
            Self::Writing(file, transfer) => Ok((file, transfer)),
            Self::Failed(error) => Err(error),
            Self::Closed => Err(Error::AlreadyWritten),
        }
    }
}

impl Upload {
    /// Appends to the file. A failure is permanent. This blocks.
    fn append(&mut self, blobstore: &Blobstore, bytes: &[u8]) {
        let state = std::mem::replace(&mut self.state, State::Closed);
        let appended = state.into_file(blobstore).and_then(|(mut file, transfer)| {
            file.append(bytes)?;
            Ok(State::Writing(file, transfer))
        });
        self.state = appended.unwrap_or_else(State::Failed);
        self.size += bytes.len() as u64;
    }

    fn check_open(&self) -> StreamResult<()> {
        match &self.state {
            State::Empty | State::Writing(..) => Ok(()),
            State::Failed(error) => Err(StreamError::LastOperationFailed(wasmtime::format_err!("{error}"))),
            State::Closed => Err(StreamError::Closed),
        }
    }
}

struct BodyWriter {
    blobstore: Blobstore,
    /// Locked while a blocking thread appends a chunk.
    upload: Arc<Mutex<Upload>>,
}

#[async_trait]
impl Pollable for BodyWriter {
    async fn ready(&mut self) {
        drop(self.upload.lock().await);
    }
}

#[async_trait]
impl OutputStream for BodyWriter {
    fn check_write(&mut self) -> StreamResult<usize> {
        self.upload.try_lock().map_or(Ok(0), |upload| upload.check_open().map(|()| CHUNK_BYTES))
    }

    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let upload = self.upload.clone().try_lock_owned().ok().filter(|_| bytes.len() <= CHUNK_BYTES);
        let mut upload = upload.ok_or_else(|| StreamError::trap("the write exceeds the permit from check-write"))?;
        upload.check_open()?;

        let blobstore = self.blobstore.clone();
        tokio::task::spawn_blocking(move || upload.append(&blobstore, &bytes));
        Ok(())
    }

    /// Nothing is buffered beyond the chunk in flight, during which `check_write` returns 0.
    fn flush(&mut self) -> StreamResult<()> {
        self.check_write().map(drop)
    }
}
