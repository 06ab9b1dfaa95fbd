//! Downloads a blob, and resumes with a `Range` request after an interruption, also one of an earlier pull or process.

use std::io;

use bytes::Bytes;
use futures::StreamExt;

use super::{Pull, client::BlobStream, spool::Spool};
use crate::{ImageError, manifest::Descriptor, registry_client::failure::RequestError};

/// A blob that is being downloaded. It is resumed as long as each attempt makes progress, so a large blob eventually
/// arrives over an unreliable connection. The caller verifies the digest.
pub struct Download<'a> {
    pull: &'a Pull<'a>,
    blob: &'a Descriptor,
    /// The offset of the next chunk.
    offset: u64,
    attempt: Option<Attempt>,
    /// `None` if it has failed. The download continues without it.
    spool: Option<Spool>,
    is_replaying: bool,
}

struct Attempt {
    stream: BlobStream,
    /// The offset that was requested.
    start: u64,
    /// The bytes to discard because the registry ignored the range.
    to_skip: u64,
}

impl<'a> Download<'a> {
    pub fn new(pull: &'a Pull<'a>, blob: &'a Descriptor) -> Self {
        let spool = Spool::open(&pull.spool_dir, blob, pull.store.config.disk_budget).ok();
        Self { pull, blob, offset: 0, attempt: None, spool, is_replaying: true }
    }

    /// Returns the next chunk, or `None` at the end of the blob.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ImageError> {
        if self.is_replaying {
            if let Some(chunk) = self.with_spool(Spool::replay).flatten() {
                self.offset += chunk.len() as u64;
                return Ok(Some(chunk));
            }
            if self.offset > 0 && self.offset >= self.blob.size {
                return Ok(None);
            }
            self.is_replaying = false;
        }

        let chunk = self.receive().await?;
        if let Some(chunk) = &chunk {
            self.with_spool(|spool| spool.append(chunk));
        }
        Ok(chunk)
    }

    fn with_spool<T>(&mut self, operation: impl FnOnce(&mut Spool) -> io::Result<T>) -> Option<T> {
        let result = operation(self.spool.as_mut()?);
        if let Err(error) = &result {
            tracing::debug!(digest = self.blob.digest, %error, "failed to keep a partial download");
            self.spool = None;
        }
        result.ok()
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, ImageError> {
        loop {
            let mut attempt = match self.attempt.take() {
                Some(attempt) => attempt,
                None => Self::request(self.pull, self.blob, self.offset).await?,
            };

            let outcome = attempt.next(self.pull).await;
            if let Ok(Some(chunk)) = outcome {
                self.offset += chunk.len() as u64;
                self.attempt = Some(attempt);
                return Ok(Some(chunk));
            }

            let Descriptor { digest, size, .. } = self.blob;
            if self.offset >= *size {
                return Ok(None);
            }
            if self.offset == attempt.start {
                outcome?;
                let message = format!("layer {digest} ends after {} of {size} bytes", self.offset);
                return Err(self.pull.registry_error(message));
            }
            tracing::debug!(digest, offset = self.offset, "download was interrupted; resuming");
        }
    }

    async fn request(pull: &Pull<'_>, blob: &Descriptor, offset: u64) -> Result<Attempt, ImageError> {
        // The descriptor's `urls` are ignored: only the requested registry is contacted.
        match pull.with_retries(|| pull.client.blob(&blob.digest, offset)).await {
            Ok((first, stream)) => Ok(Attempt { stream, start: offset, to_skip: offset - first }),
            Err(error) => Err(match pull.image_error(error) {
                ImageError::Absent { .. } => {
                    pull.registry_error(format!("layer {} is missing from the registry; push it again", blob.digest))
                }
                other => other,
            }),
        }
    }
}

impl Attempt {
    /// Reads a chunk that is not empty, subject to the idle timeout.
    async fn next(&mut self, pull: &Pull<'_>) -> Result<Option<Bytes>, ImageError> {
        loop {
            let next = tokio::time::timeout(pull.store.config.idle_timeout, self.stream.next()).await;
            let next = next.unwrap_or_else(|_| Some(Err(RequestError::timeout())));
            let Some(mut chunk) = next.transpose().map_err(|error| pull.image_error(error))? else { return Ok(None) };

            let skipped = chunk.len().min(usize::try_from(self.to_skip).unwrap_or(usize::MAX));
            self.to_skip -= skipped as u64;
            if skipped < chunk.len() {
                return Ok(Some(chunk.split_off(skipped)));
            }
        }
    }
}
