//! Pulls images from a registry.
//!
//! The manifest, any required signatures and the config are fetched first, and the layers only if this node can run the image.
//! Every download is verified against its digest. A request is retried after a 429 or 5xx response, and an interrupted
//! download is resumed.
//! A pull fails if the registry is unreachable or sends nothing within the idle timeout; the kubelet then decides when to
//! retry.

mod client;
mod download;
mod layer;
mod progress;
mod signatures;
mod source;
mod spool;

use std::{path::PathBuf, sync::Arc};

use http::StatusCode;
use image_reference::Reference;

use self::{client::Client, download::Download};
use crate::{
    ImageError, ImageRecord, Store,
    blobs::Digest,
    cluster,
    files::PROGRAM_BYTES_MAX,
    layout::{self, ImagePlan},
    manifest::{Descriptor, INDEX_DEPTH_MAX, Manifest},
    registry_client::{
        MANIFEST_BYTES_MAX,
        failure::{RequestError, is_timeout},
        retry::with_retries,
    },
    store::{Lease, Names, NewImage},
};

pub use progress::Phase;
pub(crate) use progress::Progress;

/// An attempt to pull an image from one registry.
struct Pull<'a> {
    store: &'a Store,
    reference: &'a Reference,
    client: Client,
    progress: Arc<Progress>,
    spool_dir: PathBuf,
}

impl Pull<'_> {
    async fn run(&self, lease: &mut Lease<'_>) -> Result<ImageRecord, ImageError> {
        let image = self.reference.to_string();
        let (digest, mut bytes) = match self.resolve_to_stored(lease).await? {
            Some(stored) => stored,
            None => {
                let bytes = self.manifest(self.reference.digest_or_tag()).await?;
                (Digest::of(&bytes), bytes)
            }
        };
        let mut manifest = self.parse_manifest(&bytes)?;
        let mut names = Names::new(self.reference, &digest);
        if let Client::Cluster(client) = &self.client {
            // This name records that a mirror served the image.
            names.digests.insert(format!("{}/{}@{digest}", cluster::HOST, client.repository));
        }

        let mut indexes = vec![digest];
        for _ in 0..INDEX_DEPTH_MAX {
            if !manifest.is_index() {
                break;
            }
            let entry = manifest.select_digest(&image)?;
            bytes = self.manifest(entry.as_str()).await?;
            manifest = self.parse_manifest(&bytes)?;
            indexes.push(entry);
        }

        let id = Digest::of(&bytes);
        indexes.retain(|digest| *digest != id);
        names.signatures = self.verify(&id, &indexes).await?;

        let config = match &manifest.config {
            Some(config) => {
                let digest = self.blob(config, MANIFEST_BYTES_MAX as u64, &Progress::default(), lease).await?;
                self.store.blobs.read(&digest)?
            }
            None => Vec::new(),
        };
        let planned = layout::plan(&image, &manifest, &config)?;
        let new_image = NewImage { image: &image, manifest: &manifest, bytes: &bytes, names };
        let plan = match planned {
            ImagePlan::Linux(plan) => return self.store.add_linux(new_image, plan, self, lease).await,
            ImagePlan::Wasm(plan) => plan,
        };
        plan.layers.iter().for_each(|layer| lease.add(layer));

        let is_missing = |layer: &&Descriptor| {
            plan.layers.iter().any(|needed| needed.as_str() == layer.digest && !self.store.has_blob(needed))
        };
        let missing: Vec<&Descriptor> = manifest.layers.iter().filter(is_missing).collect();
        missing.iter().for_each(|layer| self.progress.expect(layer.size));
        for layer in missing {
            self.blob(layer, PROGRAM_BYTES_MAX, &self.progress, lease).await?;
        }
        self.store.add_wasm(new_image, plan, lease, &self.progress).await
    }

    /// Returns the digest and the manifest if a `HEAD` request resolves the reference to a stored image.
    ///
    /// Only images of the same repository count. Any registry could otherwise claim the digest of a private image, and so
    /// give a Pod access to it.
    async fn resolve_to_stored(&self, lease: &mut Lease<'_>) -> Result<Option<(Digest, Vec<u8>)>, ImageError> {
        let Client::Remote(client) = &self.client else { return Ok(None) };
        let prefix = format!("{}@", self.reference.name());
        let in_repository = |image: &ImageRecord| image.digests.iter().any(|name| name.starts_with(&prefix));
        if !self.store.index.lock().images.values().any(in_repository) {
            return Ok(None);
        }

        let digest = match self.with_retries(|| client.resolve(self.reference.digest_or_tag())).await {
            Ok(digest) => digest,
            // Some registries do not implement `HEAD`, and only the response to a `GET` has a message.
            Err(error @ RequestError::Status(_)) if !error.is_transient() => None,
            Err(error) => return Err(self.image_error(error)),
        };
        Ok(digest.and_then(|digest| {
            let id = self.store.status(&format!("{prefix}{digest}"))?.id;
            lease.add(&id);
            Some((digest, self.store.blobs.read(&id).ok()?))
        }))
    }

    /// Fetches the manifest that has the tag or digest `reference`.
    async fn manifest(&self, reference: &str) -> Result<Vec<u8>, ImageError> {
        let bytes = self.with_retries(|| self.client.manifest(reference)).await;
        let bytes = bytes.map_err(|error| self.image_error(error))?;
        let subject = format!("manifest of {}", self.reference);
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(ImageError::TooLarge { subject, limit: MANIFEST_BYTES_MAX as u64 });
        }

        let actual = Digest::of(&bytes);
        let is_digest = reference.contains(':');
        if is_digest && actual.as_str() != reference {
            return Err(ImageError::WrongDigest { subject, expected: reference.to_owned(), actual: actual.into() });
        }
        Ok(bytes.into())
    }

    fn parse_manifest(&self, bytes: &[u8]) -> Result<Manifest, ImageError> {
        serde_json::from_slice(bytes).map_err(|error| self.registry_error(format!("invalid manifest: {error}")))
    }

    /// Downloads a blob unless it is already stored.
    async fn blob(
        &self,
        descriptor: &Descriptor,
        limit: u64,
        progress: &Progress,
        lease: &mut Lease<'_>,
    ) -> Result<Digest, ImageError> {
        let digest = Digest::parse(&descriptor.digest)?;
        lease.add(&digest);
        if self.store.has_blob(&digest) {
            return Ok(digest);
        }

        let mut writer = self.store.blobs.writer(limit)?;
        let mut download = Download::new(self, descriptor);
        while let Some(chunk) = download.next().await? {
            writer.write(&chunk)?;
            progress.receive(chunk.len() as u64);
        }

        writer.finish(Some(&digest)).map_err(|error| match error {
            ImageError::WrongDigest { expected, actual, .. } => {
                ImageError::WrongDigest { subject: format!("layer of {}", self.reference), expected, actual }
            }
            other => other,
        })
    }

    async fn with_retries<T, F>(&self, request: impl Fn() -> F) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        with_retries(self.reference, self.store.config.idle_timeout, request).await
    }

    fn registry_error(&self, message: String) -> ImageError {
        ImageError::Registry { image: self.reference.to_string(), message }
    }

    fn image_error(&self, error: RequestError) -> ImageError {
        let image = self.reference.to_string();
        let is_denial = |error: &RequestError| match error {
            RequestError::Status(response) => matches!(response.status.as_u16(), 401 | 403),
            _ => false,
        };
        let denied = "pull access denied: the repository does not exist or requires other credentials";

        let message = match &error {
            RequestError::Transport(cause) if is_timeout(&**cause) => {
                let registry = self.client.host().to_owned();
                let waited = self.store.config.idle_timeout;
                return ImageError::Stalled { image, registry, waited };
            }
            RequestError::Status(response) if response.status == StatusCode::NOT_FOUND => {
                return ImageError::Absent { image };
            }
            RequestError::Status(_) if is_denial(&error) => format!("{denied}: {error}"),
            RequestError::Status(_) => format!("the registry responded with {error}"),
            RequestError::TokenService { cause, .. } if is_denial(cause) => format!("pull access denied: {error}"),
            _ => error.to_string(),
        };
        if error.is_transient() { ImageError::Connection { image, message } } else { self.registry_error(message) }
    }
}

#[cfg(test)]
mod tests;
