//! Streams a blob, and detects corruption on disk.

use std::{
    io::{self, SeekFrom},
    ops::Range,
    sync::Arc,
};

use axum::body::Body;
use bytes::Bytes;
use fs_utils::repairs;
use oci::{Digest, Hasher};
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt},
};

use super::BlobStore;
use crate::{error::Error, repository::Blob};

const CHUNK_BYTES: u64 = 128 << 10;

struct Reader {
    store: Arc<BlobStore>,
    digest: Digest,
    file: File,
    remaining: u64,
    /// Present if the whole file is read.
    hasher: Option<Hasher>,
}

impl BlobStore {
    /// Streams `range` of a file. If that is all of it and it is corrupt, the stream fails before its last chunk and the
    /// file is removed.
    pub async fn read(self: &Arc<Self>, blob: Blob, range: Range<u64>) -> Result<Body, Error> {
        let path = self.path(blob.digest);
        let mut file = File::open(&path).await.map_err(Error::io("open", &path))?;
        file.seek(SeekFrom::Start(range.start)).await.map_err(Error::io("read", &path))?;

        let remaining = range.end - range.start;
        let hasher = (remaining == blob.size).then(|| blob.digest.algorithm().hasher());
        let reader = Reader { store: self.clone(), digest: blob.digest, file, remaining, hasher };
        Ok(Body::from_stream(futures::stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, io::Error>(reader.next_chunk().await?.map(|chunk| (chunk, reader)))
        })))
    }
}

impl Reader {
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.remaining == 0 {
            return Ok(None);
        }

        let mut chunk = vec![0; self.remaining.min(CHUNK_BYTES) as usize];
        self.file.read_exact(&mut chunk).await?;
        self.remaining -= chunk.len() as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&chunk);
        }

        let actual = self.hasher.take_if(|_| self.remaining == 0).map(|hasher| hasher.finish());
        if actual.is_some_and(|actual| actual != self.digest) {
            self.store.remove(&mut self.store.state.lock(), self.digest);
            repairs::record(&self.store.path(self.digest), "it does not match its digest", "deleted it");
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is corrupt on disk", self.digest)));
        }
        Ok(Some(chunk.into()))
    }
}
