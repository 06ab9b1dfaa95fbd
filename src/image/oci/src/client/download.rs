//! Downloads a blob, and resumes with a `Range` request after an interruption.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use component_base::{Backoff, blocking};
use fs_utils::disk_budget::{BudgetedFile, DiskBudget, Writer};
use http::{Request, StatusCode, header};
use http_body_util::BodyExt;

use super::{Error, Repository, ResponseBody};
use crate::Digest;

const SAVE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const SAVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// A blob that is being downloaded. It is resumed as long as each attempt makes progress, so a large blob eventually
/// arrives over an unreliable connection. The caller limits its size and verifies its digest.
pub struct Download<'a> {
    repository: &'a Repository,
    digest: Digest,
    size: Option<u64>,
    /// The offset of the next chunk.
    offset: u64,
    attempt: Option<Attempt>,
}

struct Attempt {
    body: ResponseBody,
    /// The offset that was requested.
    start: u64,
    /// The bytes to discard because the registry ignored the range.
    to_skip: u64,
}

impl Repository {
    /// Starts a download at `offset`. A descriptor's `urls` are never contacted.
    pub fn download(&self, digest: Digest, size: Option<u64>, offset: u64) -> Download<'_> {
        Download { repository: self, digest, size, offset, attempt: None }
    }

    /// Downloads a blob of at most `size_max` bytes to `path`, and verifies it. A transient failure is retried without limit, and
    /// a later call resumes a partial file. The file is not synced, and is deleted if it has the wrong content.
    pub async fn save_blob(&self, digest: Digest, size_max: u64, path: &Path, budget: DiskBudget) -> Result<(), Error> {
        let repository = self.client.clone().with_retries(SAVE_IDLE_TIMEOUT).repository(&self.name);
        let attempt = || async {
            match repository.complete_file(digest, size_max, path, budget).await {
                Err(error) if error.is_transient() => Err(error),
                result => Ok(result),
            }
        };
        let warn = |error: Error| tracing::warn!(%digest, %error, "failed to download a blob; retrying");

        let mut is_resumed = path.exists();
        loop {
            let result = SAVE_BACKOFF.retry(&attempt, warn).await;
            if !matches!(result, Err(Error::WrongDigest { .. } | Error::TooLarge { .. })) {
                return result;
            }

            fs::remove_file(path).map_err(Error::file(path))?;
            // A power cut can damage a partial file, so the registry gets another chance.
            if !std::mem::take(&mut is_resumed) {
                return result;
            }
        }
    }

    async fn complete_file(&self, digest: Digest, size_max: u64, path: &Path, budget: DiskBudget) -> Result<(), Error> {
        let file = OpenOptions::new().append(true).create(true).open(path).map_err(Error::file(path))?;
        let mut download = self.download(digest, None, file.metadata().map_err(Error::file(path))?.len());
        let mut file = BudgetedFile::new(file, budget, Writer::Image);
        while let Some(chunk) = download.next().await? {
            if download.offset > size_max {
                return Err(Error::TooLarge { limit: size_max });
            }
            file.write_all(&chunk).map_err(Error::file(path))?;
        }

        let owned_path = path.to_owned();
        let actual = blocking::run(move || digest.algorithm().digest_file(&owned_path)).await;
        Error::check_digest(digest, actual.map_err(Error::file(path))?)
    }
}

impl Download<'_> {
    /// Returns the next chunk, or `None` at the end of the blob.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            let mut attempt = match self.attempt.take() {
                Some(attempt) => attempt,
                None => Attempt::start(self.repository, self.digest, self.offset).await?,
            };

            let outcome = attempt.next(self.repository.client.idle_timeout.unwrap_or(Duration::MAX)).await;
            let has_progressed = self.offset > attempt.start;
            match (outcome, self.size) {
                (Ok(Some(chunk)), _) => {
                    self.offset += chunk.len() as u64;
                    self.attempt = Some(attempt);
                    return Ok(Some(chunk));
                }
                (Ok(None), None) => return Ok(None),
                (_, Some(size)) if self.offset >= size => return Ok(None),
                _ if has_progressed => tracing::debug!(digest = %self.digest, self.offset, "resuming a download"),
                (Err(error), _) => return Err(error),
                (Ok(None), Some(size)) => {
                    let Self { digest, offset, .. } = self;
                    return Err(Error::Other(format!("layer {digest} ends after {offset} of {size} bytes")));
                }
            }
        }
    }
}

impl Attempt {
    async fn start(repository: &Repository, digest: Digest, start: u64) -> Result<Self, Error> {
        let send = || {
            let mut request = Request::get(repository.blob_path(digest));
            if start > 0 {
                request = request.header(header::RANGE, format!("bytes={start}-"));
            }
            repository.client.send(request, Bytes::new())
        };

        match repository.client.retry(send).await {
            Ok(response) => {
                let to_skip = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { start };
                Ok(Self { body: response.into_body(), start, to_skip })
            }
            // An earlier attempt has received the last byte.
            Err(Error::Status(response)) if response.status == StatusCode::RANGE_NOT_SATISFIABLE => {
                Ok(Self { body: ResponseBody::default(), start, to_skip: 0 })
            }
            Err(error) => Err(repository.name_missing(&digest.to_string(), error)),
        }
    }

    /// Reads a chunk that is not empty.
    async fn next(&mut self, idle_timeout: Duration) -> Result<Option<Bytes>, Error> {
        while let Some(frame) =
            tokio::time::timeout(idle_timeout, self.body.frame()).await.map_err(|_| Error::Timeout)?
        {
            let mut chunk = frame?.into_data().unwrap_or_default();
            let skipped = chunk.len().min(usize::try_from(self.to_skip).unwrap_or(usize::MAX));
            self.to_skip -= skipped as u64;
            if skipped < chunk.len() {
                return Ok(Some(chunk.split_off(skipped)));
            }
        }
        Ok(None)
    }
}
