//! Pulls images from a registry.
//!
//! The manifest and config are fetched first, and the layers only if this node can run the image. Every download is
//! verified against its digest. A pull fails if the registry sends nothing within the idle timeout. The kubelet decides
//! when to retry.

mod client;
mod layer;
mod progress;
mod remote;

use std::{future::Future, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use oci_client::{
    Reference,
    errors::{OciDistributionError, OciErrorCode},
};

use self::client::{Client, RequestError, Source};
use crate::{
    Credentials, ImageError, ImageRecord, Registries, Store,
    blobs::Digest,
    cluster,
    layout::{self, ImagePlan},
    manifest::{DOCKER_INDEX, DOCKER_MANIFEST, Descriptor, INDEX_DEPTH_MAX, Manifest, OCI_INDEX, OCI_MANIFEST},
    reference,
    store::{Lease, Names, NewImage, PROGRAM_BYTES_MAX},
};

pub use progress::Phase;
pub(crate) use progress::Progress;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MANIFEST_BYTES_MAX: usize = 4 << 20;
const ACCEPTED: [&str; 4] = [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_INDEX];

impl Store {
    /// Pulls `reference` and compiles or unpacks it. Content that is already stored is not fetched again.
    ///
    /// # Errors
    /// Fails if the registry does not serve the image, a digest does not match, or this node cannot run the image.
    pub async fn pull(
        &self,
        reference: &str,
        credentials: Option<Credentials>,
        registries: &Registries,
    ) -> Result<ImageRecord, ImageError> {
        let parsed = reference::parse(reference)?;
        let lock = self.lock_for(&parsed.whole());
        let _pulling = lock.lock().await;
        let client = match self.select_source(&parsed, credentials, registries).await? {
            Source::Registry(client) => client,
            Source::Local(record) => return Ok(*record),
        };

        let name = parsed.whole();
        let tracker = self.track_progress(&name);
        let pull = Pull { store: self, reference: &parsed, client, progress: tracker.progress() };
        let mut lease = self.lease_for(&name);
        let pulled = pull.run(&mut lease).await;
        if let Err(ImageError::Stalled { .. } | ImageError::Connection { .. }) = &pulled {
            self.retain_partial_pull(&name, lease);
        }
        pulled
    }
}

struct Pull<'a> {
    store: &'a Store,
    reference: &'a Reference,
    client: Client,
    progress: Arc<Progress>,
}

impl Pull<'_> {
    async fn run(self, lease: &mut Lease<'_>) -> Result<ImageRecord, ImageError> {
        let image = self.reference.whole();
        let (mut bytes, mut manifest) = self.manifest(self.reference).await?;
        let digest = Digest::of(&bytes);
        let mut names = Names::new(self.reference, &digest);
        if let Client::Cluster(client) = &self.client {
            // This name records that a mirror served the image.
            names.digests.insert(format!("{}/{}@{digest}", cluster::HOST, client.repository));
        }

        for _ in 0..INDEX_DEPTH_MAX {
            if !manifest.is_index() {
                break;
            }
            let digest = manifest.select_digest(&image)?;
            (bytes, manifest) = self.manifest(&self.reference.clone_with_digest(digest.as_str().to_owned())).await?;
        }

        let config = match &manifest.config {
            Some(config) => {
                lease.add(&Digest::parse(&config.digest)?);
                self.content(config, MANIFEST_BYTES_MAX as u64).await?
            }
            None => Vec::new(),
        };
        let planned = layout::plan(&image, &manifest, &config)?;
        let new_image = NewImage { image: &image, manifest: &manifest, bytes: &bytes, names };
        let plan = match planned {
            ImagePlan::Linux(plan) => return self.store.add_linux(new_image, plan, &self, lease).await,
            ImagePlan::Wasm(plan) => plan,
        };
        plan.layers.iter().for_each(|layer| lease.add(layer));

        let is_missing = |layer: &&Descriptor| {
            plan.layers.iter().any(|needed| needed.as_str() == layer.digest && !self.store.blobs.has(needed))
        };
        let missing: Vec<&Descriptor> = manifest.layers.iter().filter(is_missing).collect();
        missing.iter().for_each(|layer| self.progress.expect(layer.size));
        for layer in missing {
            self.blob(layer, PROGRAM_BYTES_MAX, &self.progress).await?;
        }
        self.store.add_wasm(new_image, plan, lease, &self.progress).await
    }

    async fn manifest(&self, reference: &Reference) -> Result<(Vec<u8>, Manifest), ImageError> {
        let bytes = self.with_timeout(self.client.manifest(reference)).await?;
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(ImageError::TooLarge {
                subject: format!("manifest of {}", self.reference.whole()),
                limit: MANIFEST_BYTES_MAX as u64,
            });
        }

        if let Some(expected) = reference.digest() {
            let actual = Digest::of(&bytes);
            if actual.as_str() != expected {
                return Err(ImageError::WrongDigest {
                    subject: format!("manifest of {}", self.reference.whole()),
                    expected: expected.to_owned(),
                    actual: actual.to_string(),
                });
            }
        }

        let manifest = serde_json::from_slice(&bytes)
            .map_err(|error| self.registry_error(format!("invalid manifest: {error}")))?;
        Ok((bytes.to_vec(), manifest))
    }

    async fn content(&self, descriptor: &Descriptor, limit: u64) -> Result<Vec<u8>, ImageError> {
        let digest = self.blob(descriptor, limit, &Progress::default()).await?;
        self.store.blobs.read(&digest)
    }

    /// Downloads a blob unless it is already stored.
    async fn blob(&self, descriptor: &Descriptor, limit: u64, progress: &Progress) -> Result<Digest, ImageError> {
        let digest = Digest::parse(&descriptor.digest)?;
        if self.store.blobs.has(&digest) {
            return Ok(digest);
        }

        let (_, mut stream) = match self.with_timeout(self.client.blob(digest.as_str(), 0)).await {
            Err(ImageError::Absent { .. }) => {
                return Err(self.registry_error(format!("layer {digest} is missing from the registry; push it again")));
            }
            response => response?,
        };
        let mut writer = self.store.blobs.writer(limit)?;
        while let Some(bytes) = self.next_chunk(&mut stream).await? {
            writer.write(&bytes)?;
            progress.receive(bytes.len() as u64);
        }

        writer.finish(Some(&digest)).map_err(|error| match error {
            ImageError::WrongDigest { expected, actual, .. } => {
                ImageError::WrongDigest { subject: format!("layer of {}", self.reference.whole()), expected, actual }
            }
            other => other,
        })
    }

    /// Reads the next chunk of a blob, subject to the idle timeout.
    async fn next_chunk(
        &self,
        stream: &mut (impl Stream<Item = io::Result<Bytes>> + Unpin),
    ) -> Result<Option<Bytes>, ImageError> {
        match tokio::time::timeout(self.store.config.idle_timeout, stream.next()).await {
            Err(_) => Err(self.stalled()),
            Ok(next) => next.transpose().map_err(|error| self.classify_error(&error)),
        }
    }

    async fn with_timeout<T>(&self, call: impl Future<Output = Result<T, RequestError>>) -> Result<T, ImageError> {
        match tokio::time::timeout(self.store.config.idle_timeout + CONNECT_TIMEOUT, call).await {
            Err(_) => Err(self.stalled()),
            Ok(Err(error)) => Err(self.classify_error(&*error)),
            Ok(Ok(value)) => Ok(value),
        }
    }

    fn registry_error(&self, message: String) -> ImageError {
        ImageError::Registry { image: self.reference.whole(), message }
    }

    fn not_found(&self) -> ImageError {
        ImageError::Absent { image: self.reference.whole() }
    }

    fn stalled(&self) -> ImageError {
        ImageError::Stalled {
            image: self.reference.whole(),
            registry: self.reference.resolve_registry().to_owned(),
            waited: self.store.config.idle_timeout,
        }
    }

    fn classify_error(&self, error: &(dyn std::error::Error + 'static)) -> ImageError {
        if is_timeout(error) {
            return self.stalled();
        }

        match error.downcast_ref() {
            Some(OciDistributionError::UnauthorizedError { .. }) => self.registry_error(
                "pull access denied: the repository does not exist or requires other credentials".to_owned(),
            ),
            Some(
                OciDistributionError::ImageManifestNotFoundError(_)
                | OciDistributionError::ServerError { code: 404, .. },
            ) => self.not_found(),
            Some(OciDistributionError::RegistryError { envelope, .. }) => {
                use OciErrorCode::{BlobUnknown, ManifestUnknown, NameUnknown, NotFound};
                if envelope
                    .errors
                    .iter()
                    .any(|error| matches!(error.code, BlobUnknown | ManifestUnknown | NameUnknown | NotFound))
                {
                    return self.not_found();
                }
                let errors: Vec<String> =
                    envelope.errors.iter().map(|error| format!("{:?}: {}", error.code, error.message)).collect();
                self.registry_error(errors.join("; "))
            }
            _ if is_connection_error(error) => {
                ImageError::Connection { image: self.reference.whole(), message: causes(error) }
            }
            _ => self.registry_error(causes(error)),
        }
    }
}

/// Returns whether any error in the chain is a timeout.
fn is_timeout(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source()).any(|error| error.to_string() == "operation timed out")
}

/// Returns whether any error in the chain is a network failure.
fn is_connection_error(error: &(dyn std::error::Error + 'static)) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, HostUnreachable, NetworkDown,
        NetworkUnreachable, UnexpectedEof,
    };

    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(|cause| {
        let kind = cause.downcast_ref().map(io::Error::kind);
        kind.is_some_and(|kind| {
            matches!(
                kind,
                BrokenPipe
                    | ConnectionAborted
                    | ConnectionRefused
                    | ConnectionReset
                    | HostUnreachable
                    | NetworkDown
                    | NetworkUnreachable
                    | UnexpectedEof
            )
        })
    })
}

/// Formats an error with its sources, since the HTTP client's outer errors carry no detail.
fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let message = cause.to_string();
        if !text.ends_with(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests;
