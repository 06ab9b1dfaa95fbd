//! A client of the OCI distribution API that uses the API client's connection and credentials.
//!
//! A small image takes three round trips: check the blobs, upload the missing ones, put the manifest.

use std::time::Duration;

use bytes::Bytes;
use fleet::OciManifest;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request, Response, StatusCode, header, request};
use images::{blobs::Digest, cluster::Location};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;

use super::payload::{Blob, Manifest, Payload};
use crate::CliError;

/// The API client buffers request bodies, so larger blobs are sent in chunks of this size.
const CHUNK_BYTES: u64 = 4 << 20;
const CONCURRENT_BLOBS_MAX: usize = 4;
/// The delays before each retry of a push that a server failure interrupted.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(100), Duration::from_millis(500), Duration::from_secs(2)];

/// A client of the cluster registry.
pub struct RegistryClient(pub kube::Client);

/// A failed request.
struct Failure {
    error: CliError,
    /// Whether another attempt, possibly on another server, may succeed.
    is_transient: bool,
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self { error, is_transient: false }
    }
}

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        Self { is_transient: matches!(error, kube::Error::HyperError(_)), error: error.into() }
    }
}

impl RegistryClient {
    /// Checks that a server is reachable and accepts the credentials.
    pub async fn ping(&self) -> Result<(), CliError> {
        self.call(Request::get("/v2/"), Bytes::new(), "access the cluster registry").await?;
        Ok(())
    }

    /// Pushes an image, and returns the number of blobs that the repository lacked.
    pub async fn push(&self, payload: &Payload, location: &Location) -> Result<usize, CliError> {
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            // Every step is idempotent.
            match (self.try_push(payload, location).await, delays.next()) {
                (Err(Failure { is_transient: true, .. }), Some(delay)) => tokio::time::sleep(delay).await,
                (result, _) => return Ok(result?),
            }
        }
    }

    async fn try_push(&self, payload: &Payload, location: &Location) -> Result<usize, Failure> {
        let style = ProgressStyle::with_template("Pushing {wide_bar} {bytes}/{total_bytes}").expect("a valid template");
        let progress = ProgressBar::new(payload.blobs.iter().map(|blob| blob.size).sum());
        let progress = progress.with_style(style).with_finish(ProgressFinish::AndClear);

        let uploads: Vec<_> = payload.blobs.iter().map(|blob| self.push_blob(blob, location, &progress)).collect();
        let uploaded: Vec<bool> = stream::iter(uploads).buffer_unordered(CONCURRENT_BLOBS_MAX).try_collect().await?;

        // Signatures go first, so that no node finds the image without them.
        for (reference, signature) in &payload.signatures {
            self.push_manifest(signature, location, reference).await?;
        }
        for entry in &payload.entries {
            self.push_manifest(entry, location, Digest::of(&entry.content).as_str()).await?;
        }
        self.push_manifest(&payload.root, location, &location.reference).await?;
        Ok(uploaded.into_iter().filter(|uploaded| *uploaded).count())
    }

    /// Uploads a blob unless the repository has it, and returns whether it did.
    async fn push_blob(&self, blob: &Blob, location: &Location, progress: &ProgressBar) -> Result<bool, Failure> {
        let action = format!("push {location}");
        // The response to HEAD has no error message, so a denial is left for the upload to report.
        if self.has_blob(&location.repository, blob.digest.as_str()).await? {
            progress.inc(blob.size);
            return Ok(false);
        }

        let mut method = Method::POST;
        let mut url = format!("/v2/{}/blobs/uploads/", location.repository);
        let mut offset = 0;
        if blob.size > CHUNK_BYTES {
            let session = self.call(Request::post(&url), Bytes::new(), &action).await?;
            method = Method::PUT;
            url = header_value(&session, "location").unwrap_or_default();
        }
        while blob.size - offset > CHUNK_BYTES {
            let end = offset + CHUNK_BYTES;
            let request = Request::patch(&url).header(header::CONTENT_RANGE, format!("{offset}-{}", end - 1));
            self.call(request, blob.read(offset..end)?, &action).await?;
            progress.inc(CHUNK_BYTES);
            offset = end;
        }

        let request = Request::builder().method(method).uri(format!("{url}?digest={}", blob.digest));
        self.call(request, blob.read(offset..blob.size)?, &action).await?;
        progress.inc(blob.size - offset);
        Ok(true)
    }

    async fn has_blob(&self, repository: &str, digest: &str) -> Result<bool, Failure> {
        let response = self.send(Request::head(format!("/v2/{repository}/blobs/{digest}")), Bytes::new()).await?;
        Ok(response.status().is_success())
    }

    async fn push_manifest(&self, manifest: &Manifest, location: &Location, reference: &str) -> Result<(), Failure> {
        let request = Request::put(format!("/v2/{}/manifests/{reference}", location.repository));
        let request = request.header(header::CONTENT_TYPE, &manifest.media_type);
        self.call(request, manifest.content.clone(), &format!("push {location}")).await.map(drop)
    }

    /// Uploads one blob, unless the repository has it.
    pub async fn put_blob(&self, repository: &str, blob: &Blob) -> Result<(), CliError> {
        let location = Location { repository: repository.to_owned(), reference: blob.digest.to_string() };
        self.push_blob(blob, &location, &ProgressBar::hidden()).await?;
        Ok(())
    }

    /// Adds a blob of any repository to `repository`. Returns `false` if the registry lacks it.
    pub async fn mount_blob(&self, repository: &str, digest: &str) -> Result<bool, CliError> {
        if self.has_blob(repository, digest).await? {
            return Ok(true);
        }

        for other in self.names("/v2/_catalog", "repositories").await? {
            if self.has_blob(&other, digest).await? {
                let request = Request::post(format!("/v2/{repository}/blobs/uploads/?mount={digest}&from={other}"));
                return Ok(
                    self.call(request, Bytes::new(), &format!("mount {digest}")).await?.status() == StatusCode::CREATED
                );
            }
        }
        Ok(false)
    }

    /// Uploads a manifest whose blobs the repository has. It need not have every entry of an index.
    pub async fn put_manifest(
        &self,
        repository: &str,
        reference: &str,
        manifest: &OciManifest,
    ) -> Result<(), CliError> {
        let location = Location { repository: repository.to_owned(), reference: reference.to_owned() };
        let manifest = Manifest { media_type: manifest.media_type.clone(), content: manifest.content.clone() };
        Ok(self.push_manifest(&manifest, &location, &format!("{reference}?sparse=true")).await?)
    }

    /// Lists all tags with their digests. A digest is missing if no server has the manifest.
    pub async fn list(&self) -> Result<Vec<(Location, Option<String>)>, CliError> {
        let mut images = Vec::new();
        for repository in self.names("/v2/_catalog", "repositories").await? {
            for tag in self.names(&format!("/v2/{repository}/tags/list"), "tags").await? {
                let response =
                    self.send(Request::head(format!("/v2/{repository}/manifests/{tag}")), Bytes::new()).await?;
                let location = Location { repository: repository.clone(), reference: tag };
                images.push((location, header_value(&response, "docker-content-digest")));
            }
        }
        Ok(images)
    }

    async fn names(&self, path: &str, field: &str) -> Result<Vec<String>, Failure> {
        let response = self.call(Request::get(path), Bytes::new(), "list the cluster registry").await?;
        let body: Value = serde_json::from_slice(response.body()).map_err(kube::Error::SerdeError)?;
        Ok(body[field].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// Deletes a tag or a manifest.
    pub async fn delete(&self, location: &Location) -> Result<(), CliError> {
        let request = Request::delete(format!("/v2/{}/manifests/{}", location.repository, location.reference));
        self.call(request, Bytes::new(), &format!("remove {location}")).await?;
        Ok(())
    }

    /// Sends a request, and converts an error response to "failed to `action`".
    async fn call(&self, request: request::Builder, body: Bytes, action: &str) -> Result<Response<Bytes>, Failure> {
        let response = self.send(request, body).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let error = &body["errors"][0];
        let unknown = || format!("the server responded with {status}; it may not have a cluster registry");
        let message = error["message"].as_str().map_or_else(unknown, str::to_owned);
        Err(Failure {
            error: CliError::Registry { action: action.to_owned(), message },
            is_transient: matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
                || error["code"] == "BLOB_UPLOAD_UNKNOWN",
        })
    }

    async fn send(&self, request: request::Builder, body: Bytes) -> Result<Response<Bytes>, Failure> {
        let request = request.body(body.into()).map_err(kube::Error::HttpError)?;
        let (head, body) = self.0.send(request).await?.into_parts();
        Ok(Response::from_parts(head, body.collect_bytes().await?))
    }
}

fn header_value(response: &Response<Bytes>, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}
