//! The interface between the blobstore capability and its storage.

use std::{fs::File, io, os::unix::fs::FileExt, sync::Arc};

use async_trait::async_trait;
use tokio::task::spawn_blocking;

use super::{
    CHUNK_BYTES, Error,
    database::{DatabaseBackend, STORED_CHUNK_BYTES},
    files::UploadFile,
    names::Name,
};
use crate::charge::Charge;

/// Each chunk from S3 costs a round trip.
const S3_CHUNK_BYTES: usize = 1 << 20;

/// Storage for containers of objects. A pair of names is a container and an object in it.
#[async_trait]
pub(super) trait Backend: Send + Sync {
    /// Succeeds if the container exists, so that concurrent requests can each ensure that it does.
    async fn create_container(&self, container: Name) -> Result<(), Error>;

    /// Returns seconds since the Unix epoch.
    async fn container_created_at(&self, container: Name) -> Result<u64, Error>;

    /// Deletes its objects too. Succeeds if it does not exist.
    async fn delete_container(&self, container: Name) -> Result<(), Error>;

    async fn clear(&self, container: Name) -> Result<(), Error>;

    /// Returns the object names in order, and the charge for them.
    async fn list(&self, container: Name) -> Result<(Vec<String>, Charge), Error>;

    async fn open_object(&self, container: Name, object: Name) -> Result<(Content, ObjectInfo), Error>;

    /// Missing objects are not an error.
    async fn delete_objects(&self, container: Name, objects: Vec<String>) -> Result<(), Error>;

    async fn copy_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error>;

    async fn move_object(&self, from: (Name, Name), to: (Name, Name)) -> Result<(), Error>;

    /// Atomically and durably makes the upload the content of an object.
    async fn commit(&self, upload: UploadFile, to: (Name, Name)) -> Result<(), Error>;

    async fn has_container(&self, container: Name) -> Result<bool, Error> {
        match self.container_created_at(container).await {
            Err(Error::NoSuchContainer(_)) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn has_object(&self, container: Name, object: Name) -> Result<bool, Error> {
        match self.open_object(container, object).await {
            Err(Error::NoSuchObject(_)) => Ok(false),
            result => result.map(|_| true),
        }
    }
}

/// The size of an object and the time of its last write, in seconds since the Unix epoch.
pub(super) struct ObjectInfo {
    pub(super) size: u64,
    pub(super) written_at: u64,
}

/// One version of an object. If the object is replaced, a file stays readable, and reads of chunks or from S3 fail.
pub(super) enum Content {
    File(Arc<File>),
    /// Up to [`CHUNK_BYTES`].
    Bytes(Vec<u8>),
    /// The object with this ID in the database.
    Chunks(DatabaseBackend, i64),
    S3(s3::Client, s3::Object),
}

impl Content {
    /// The unit in which a stream reads.
    pub(super) fn chunk_bytes(&self) -> usize {
        match self {
            Self::File(_) | Self::Bytes(_) => CHUNK_BYTES,
            Self::Chunks(..) => STORED_CHUNK_BYTES as usize,
            Self::S3(_, object) => object.size.min(S3_CHUNK_BYTES as u64) as usize,
        }
    }

    /// The range must be within the object.
    pub(super) async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        match self {
            Self::File(file) => {
                let file = file.clone();
                let reading = spawn_blocking(move || {
                    let mut bytes = vec![0; length];
                    file.read_exact_at(&mut bytes, offset)?;
                    Ok(bytes)
                });
                reading.await.map_err(io::Error::from)?
            }
            Self::Bytes(bytes) => {
                let range = bytes.get(offset as usize..).and_then(|rest| rest.get(..length));
                Ok(range.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?.to_vec())
            }
            Self::Chunks(backend, id) => backend.read(*id, offset, length).await,
            Self::S3(client, object) => Ok(client.read(object, offset, length).await?.into()),
        }
    }
}
