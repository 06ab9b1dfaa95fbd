//! Writes to the cluster registry.
//!
//! A small image takes three round trips: check the blobs, upload the missing ones, put the manifest.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use component_base::{Backoff, errors::causes};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request, StatusCode, header};

use super::{Error, Repository, header};
use crate::{Content, Digest, Document, Payload};

/// The API client buffers request bodies, so larger blobs are sent in chunks of this size.
const CHUNK_BYTES: u64 = 4 << 20;
const CONCURRENT_BLOBS_MAX: usize = 4;
/// The delays before the retries of a push that a server failure interrupted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(400), Duration::from_secs(2));
const RETRIES_MAX: u32 = 3;

impl Repository {
    /// Pushes an image under a tag or digest, and returns the number of blobs that the repository lacked. `on_progress` receives
    /// the finished bytes and their total.
    pub async fn push(
        &self,
        payload: &Payload,
        reference: &str,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<usize, Error> {
        let mut backoff = BACKOFF;
        loop {
            // Every step is idempotent.
            match self.try_push(payload, reference, on_progress).await {
                Err(error) if is_interruption(&error) && backoff.failures() < RETRIES_MAX => backoff.wait().await,
                result => return result,
            }
        }
    }

    /// Uploads one blob, unless the repository has it.
    pub async fn put_blob(&self, digest: Digest, content: &Content) -> Result<(), Error> {
        self.upload(digest, content, &|_| {}).await.map(drop)
    }

    /// Adds a blob of any other repository to this one. Returns `false` if the registry lacks it.
    pub async fn mount_blob(&self, digest: Digest) -> Result<bool, Error> {
        if self.has_blob(digest).await? {
            return Ok(true);
        }

        for other in self.client.catalog().await? {
            if self.client.repository(&other).has_blob(digest).await? {
                let request = Request::post(format!("/v2/{}/blobs/uploads/?mount={digest}&from={other}", self.name));
                return Ok(self.client.send(request, Bytes::new()).await?.status() == StatusCode::CREATED);
            }
        }
        Ok(false)
    }

    /// Uploads a manifest whose blobs the repository has. The repository need not have every entry of an index.
    pub async fn put_manifest(&self, reference: &str, manifest: &Document) -> Result<(), Error> {
        self.put(&format!("{reference}?sparse=true"), manifest).await
    }

    /// Deletes a blob that none of the repository's manifests uses.
    pub async fn delete_blob(&self, digest: Digest) -> Result<(), Error> {
        self.client.send(Request::delete(self.blob_path(digest)), Bytes::new()).await.map(drop)
    }

    /// Deletes a tag, or a manifest with all its tags.
    pub async fn delete(&self, reference: &str) -> Result<(), Error> {
        self.client.send(Request::delete(self.manifest_path(reference)), Bytes::new()).await.map(drop)
    }

    async fn try_push(
        &self,
        payload: &Payload,
        reference: &str,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<usize, Error> {
        let total = payload.blobs.values().map(Content::size).sum::<Result<u64, _>>()?;
        let finished = AtomicU64::new(0);
        let advance = |bytes| on_progress(finished.fetch_add(bytes, Ordering::Relaxed) + bytes, total);

        let uploads = Vec::from_iter(payload.blobs.iter().map(|(digest, blob)| self.upload(*digest, blob, &advance)));
        let uploaded: Vec<bool> = stream::iter(uploads).buffer_unordered(CONCURRENT_BLOBS_MAX).try_collect().await?;

        // Signatures go first, so that no node finds the image without them.
        for (reference, signature) in &payload.signatures {
            self.put(reference, signature).await?;
        }
        for entry in &payload.entries {
            self.put(&entry.digest.to_string(), entry).await?;
        }
        self.put(reference, &payload.root).await?;
        Ok(uploaded.into_iter().filter(|uploaded| *uploaded).count())
    }

    /// Uploads a blob unless the repository has it, and returns whether it did.
    async fn upload(&self, digest: Digest, content: &Content, advance: &(dyn Fn(u64) + Sync)) -> Result<bool, Error> {
        let size = content.size()?;
        if self.has_blob(digest).await? {
            advance(size);
            return Ok(false);
        }

        let mut method = Method::POST;
        let mut url = format!("/v2/{}/blobs/uploads/", self.name);
        let mut offset = 0;
        if size > CHUNK_BYTES {
            let session = self.client.send(Request::post(&url), Bytes::new()).await?;
            method = Method::PUT;
            url = header(&session, "location").unwrap_or_default().to_owned();
        }
        while size - offset > CHUNK_BYTES {
            let end = offset + CHUNK_BYTES;
            let request = Request::patch(&url).header(header::CONTENT_RANGE, format!("{offset}-{}", end - 1));
            self.client.send(request, content.read(offset..end)?).await?;
            advance(CHUNK_BYTES);
            offset = end;
        }

        let request = Request::builder().method(method).uri(format!("{url}?digest={digest}"));
        self.client.send(request, content.read(offset..size)?).await?;
        advance(size - offset);
        Ok(true)
    }

    async fn has_blob(&self, digest: Digest) -> Result<bool, Error> {
        match self.client.send(Request::head(self.blob_path(digest)), Bytes::new()).await {
            // The response to HEAD has no error message, so a denial is left for the upload to report.
            Err(Error::Status(_)) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn put(&self, reference: &str, manifest: &Document) -> Result<(), Error> {
        let request = Request::put(self.manifest_path(reference)).header(header::CONTENT_TYPE, &manifest.content_type);
        self.client.send(request, manifest.content.clone()).await.map(drop)
    }
}

/// Whether another attempt, possibly on another server, may succeed. A failure to connect is reported at once.
fn is_interruption(error: &Error) -> bool {
    match error {
        Error::Transport(cause) => causes(&**cause).any(|cause| cause.is::<hyper::Error>()),
        other => other.is_transient() || other.response().is_some_and(|it| it.code == "BLOB_UPLOAD_UNKNOWN"),
    }
}
