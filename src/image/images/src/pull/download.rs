//! Downloads a blob, and resumes the download of an earlier pull or process from its spool.

use std::io;

use bytes::Bytes;
use oci::Descriptor;

use super::{Pull, spool::Spool};
use crate::ImageError;

/// A blob that is being downloaded. The caller verifies the digest.
pub struct Download<'a> {
    pull: &'a Pull<'a>,
    blob: &'a Descriptor,
    /// `None` if it has failed. The download continues without it.
    spool: Option<Spool>,
    replayed_bytes: u64,
    /// The rest of the blob, once the spool has been replayed.
    rest: Option<oci::Download<'a>>,
}

impl<'a> Download<'a> {
    pub fn new(pull: &'a Pull<'a>, blob: &'a Descriptor) -> Self {
        let spool = Spool::open(&pull.spool_dir, blob, pull.store.config.disk_budget).ok();
        Self { pull, blob, spool, replayed_bytes: 0, rest: None }
    }

    /// Returns the next chunk, or `None` at the end of the blob.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ImageError> {
        let pull = self.pull;
        let Descriptor { digest, size, .. } = *self.blob;
        if self.rest.is_none() {
            if let Some(chunk) = self.with_spool(Spool::replay).flatten() {
                self.replayed_bytes += chunk.len() as u64;
                return Ok(Some(chunk));
            }
            if self.replayed_bytes > 0 && self.replayed_bytes >= size {
                return Ok(None);
            }
        }

        let rest = self.rest.get_or_insert_with(|| pull.repository.download(digest, Some(size), self.replayed_bytes));
        let chunk = rest.next().await.map_err(|error| match error {
            oci::Error::NotFound { .. } => {
                pull.registry_error(format!("layer {digest} is missing from the registry; push the image again"))
            }
            other => pull.image_error(other),
        })?;
        if let Some(chunk) = &chunk {
            self.with_spool(|spool| spool.append(chunk));
        }
        Ok(chunk)
    }

    fn with_spool<T>(&mut self, operation: impl FnOnce(&mut Spool) -> io::Result<T>) -> Option<T> {
        let result = operation(self.spool.as_mut()?);
        if let Err(error) = &result {
            tracing::debug!(digest = %self.blob.digest, %error, "failed to keep a partial download");
            self.spool = None;
        }
        result.ok()
    }
}
