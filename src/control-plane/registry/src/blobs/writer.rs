//! Writes a blob atomically.

use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use axum::body::{Body, BodyDataStream};
use component_base::blocking;
use fs_utils::files::create_private_dir;
use futures::StreamExt;
use oci::{Algorithm, Digest, Hasher};
use tokio::io::{AsyncWriteExt, BufWriter};

use super::{BlobStore, charged_bytes};
use crate::{error::Error, repository::Blob};

/// The maximum size of one blob.
pub const BLOB_BYTES_MAX: u64 = 4 << 30;
/// A body that sends nothing for this long has failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 64 << 10;
/// How much of a body that cannot be stored is still read, and for how long. This covers a chunk of
/// `coracle image push`.
const DRAIN_BYTES_MAX: usize = 8 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// An incomplete blob. Dropping it deletes the file and releases its share of the quota.
pub struct BlobWriter {
    file: BufWriter<tokio::fs::File>,
    /// Has the default algorithm, because a client may name another one only at the end of its upload.
    hasher: Hasher,
    size: u64,
    partial: PartialFile,
}

struct PartialFile {
    store: Arc<BlobStore>,
    path: PathBuf,
    charged: u64,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After a commit the file no longer exists. Any other leftover is removed at the next start-up.
        let _ = fs::remove_file(&self.path);
        self.store.state.lock().used -= self.charged;
    }
}

impl BlobStore {
    pub async fn writer(self: &Arc<Self>) -> Result<BlobWriter, Error> {
        let store = self.clone();
        let create = move || -> io::Result<_> {
            for dir in [&store.blobs_dir, &store.uploads_dir].into_iter().filter(|dir| !dir.is_dir()) {
                create_private_dir(dir)?;
            }
            let path = store.uploads_dir.join(store.next_upload.fetch_add(1, Ordering::Relaxed).to_string());
            Ok((fs::File::create(&path)?, PartialFile { store, path, charged: 0 }))
        };
        let (file, mut partial) =
            blocking::run(create).await.map_err(Error::io("create a file in", &self.uploads_dir))?;

        partial.grow_to(0)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file.into());
        Ok(BlobWriter { file, hasher: Algorithm::Sha256.hasher(), size: 0, partial })
    }
}

impl BlobWriter {
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends `body`, as long as the blob stays within `limit` bytes.
    ///
    /// # Errors
    /// After [`Error::Body`] the writer holds what was received. After any other error it must be dropped.
    pub async fn append(&mut self, body: Body, limit: u64) -> Result<(), Error> {
        let too_large = || Error::TooLarge { subject: "blob", limit };
        if self.size.saturating_add(axum::body::HttpBody::size_hint(&body).lower()) > limit {
            return Err(too_large());
        }

        let mut chunks = body.into_data_stream();
        let timed_out = |_| Error::Body(format!("nothing was received for {} s", IDLE_TIMEOUT.as_secs()));
        while let Some(chunk) = tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await.map_err(timed_out)? {
            let chunk = chunk.map_err(|error| Error::Body(error.to_string()))?;
            if self.size + chunk.len() as u64 > limit {
                return Err(too_large());
            }

            if let Err(error) = self.write(&chunk).await {
                drain(chunks).await;
                return Err(error);
            }
        }
        Ok(())
    }

    async fn write(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let size = self.size + chunk.len() as u64;
        self.partial.grow_to(size)?;
        self.file.write_all(chunk).await.map_err(Error::io("write", &self.partial.path))?;
        self.hasher.update(chunk);
        self.size = size;
        Ok(())
    }

    /// Verifies the content and makes it durable under its digest. The caller must have a hold on `expected`.
    pub async fn commit(self, expected: Digest) -> Result<Blob, Error> {
        let Self { mut file, hasher, size, partial } = self;
        file.flush().await.map_err(Error::io("write", &partial.path))?;
        let mut actual = hasher.finish();
        if actual.algorithm() != expected.algorithm() {
            let path = partial.path.clone();
            let hash = move || expected.algorithm().digest_file(&path);
            actual = blocking::run(hash).await.map_err(Error::io("read", &partial.path))?;
        }
        if actual != expected {
            return Err(Error::WrongDigest { expected, actual: actual.into() });
        }

        let file = file.into_inner().into_std().await;
        let blob = Blob { digest: actual, size };
        let path = partial.store.path(actual);
        blocking::run(move || partial.persist(&file, blob)).await.map_err(Error::io("write", &path))?;
        Ok(blob)
    }
}

impl PartialFile {
    fn grow_to(&mut self, size: u64) -> Result<(), Error> {
        let more = charged_bytes(size) - self.charged;
        if more > 0 {
            self.store.charge(more)?;
            self.charged += more;
        }
        Ok(())
    }

    fn persist(mut self, file: &fs::File, blob: Blob) -> io::Result<()> {
        file.sync_all()?;
        let dir = self.store.blobs_dir.join(blob.digest.algorithm().name());
        if !dir.is_dir() {
            create_private_dir(&dir)?;
        }
        fs::rename(&self.path, self.store.path(blob.digest))?;
        fs::File::open(dir)?.sync_all()?;

        // The charge passes to the complete file, and that of a replaced file is released on drop.
        self.charged = self.store.state.lock().files.insert(blob.digest, blob.size).map_or(0, charged_bytes);
        Ok(())
    }
}

/// Discards the rest of a body. Unread data resets the connection, and the client would see that instead of the
/// response.
async fn drain(mut chunks: BodyDataStream) {
    let deadline = tokio::time::Instant::now() + DRAIN_TIMEOUT;
    let mut drained = 0;
    while drained < DRAIN_BYTES_MAX
        && let Ok(Some(Ok(chunk))) = tokio::time::timeout_at(deadline, chunks.next()).await
    {
        drained += chunk.len();
    }
}
