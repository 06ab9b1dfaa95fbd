//! Pulls images from a registry.
//!
//! The manifest, any required signatures and the config are fetched first, and the layers only if this node can run the image.
//! Every download is verified against its digest. A request is retried after a 429 or 5xx response, and an interrupted
//! download is resumed.
//! A pull fails if the registry is unreachable or sends nothing within the idle timeout; the kubelet then decides when to
//! retry.

mod download;
mod layer;
mod progress;
mod relay;
mod signatures;
mod source;
mod spool;

use std::{path::PathBuf, sync::Arc};

use image_reference::Reference;
use oci::{Descriptor, Digest, Document, Error, INDEX_DEPTH_MAX, MANIFEST_BYTES_MAX, Repository};

use self::download::Download;
use crate::{
    ImageError, ImageRecord, Store,
    blobs::require_sha256,
    cluster,
    files::PROGRAM_BYTES_MAX,
    layout::{self, ImagePlan},
    store::{Lease, Names, NewImage},
};

pub use progress::Phase;
pub(crate) use progress::Progress;

/// An attempt to pull an image from one registry.
struct Pull<'a> {
    store: &'a Store,
    reference: &'a Reference,
    /// The host of the registry or its mirror.
    host: &'a str,
    repository: Repository,
    progress: Arc<Progress>,
    spool_dir: PathBuf,
}

impl Pull<'_> {
    async fn run(&self, lease: &mut Lease<'_>) -> Result<ImageRecord, ImageError> {
        let image = self.reference.to_string();
        if let Some(digest) = self.reference.digest() {
            require_sha256(Digest::parse(digest)?)?;
        }

        let (digest, mut manifest) = match self.resolve_to_stored(lease).await? {
            Some(stored) => stored,
            None => self.manifest(self.reference.digest_or_tag()).await.map(|manifest| (manifest.digest, manifest))?,
        };
        let mut names = Names::new(self.reference, &digest);
        if self.host == cluster::HOST {
            // This name records that a mirror served the image.
            names.digests.insert(format!("{}/{}@{digest}", cluster::HOST, self.repository.name()));
        }

        let mut indexes = vec![digest];
        for _ in 0..INDEX_DEPTH_MAX {
            if !manifest.is_index() {
                break;
            }
            let entry = require_sha256(layout::select_entry(&image, &manifest.manifests)?)?;
            manifest = self.manifest(&entry.to_string()).await?;
            indexes.push(entry);
        }

        for blob in manifest.blobs() {
            require_sha256(blob.digest)?;
        }

        let id = manifest.digest;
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
        let new_image = NewImage { image: &image, manifest: &manifest, bytes: &manifest.content, names };
        let plan = match planned {
            ImagePlan::Linux(plan) => return self.store.add_linux(new_image, plan, self, lease).await,
            ImagePlan::Wasm(plan) => plan,
        };
        plan.layers.iter().for_each(|layer| lease.add(layer));

        let is_missing =
            |layer: &&Descriptor| plan.layers.contains(&layer.digest) && !self.store.has_blob(&layer.digest);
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
    async fn resolve_to_stored(&self, lease: &mut Lease<'_>) -> Result<Option<(Digest, Document)>, ImageError> {
        let prefix = format!("{}@", self.reference.name());
        let in_repository = |image: &ImageRecord| image.digests.iter().any(|name| name.starts_with(&prefix));
        if self.host == cluster::HOST || !self.store.index.lock().images.values().any(in_repository) {
            return Ok(None);
        }

        let digest = match self.repository.resolve(self.reference.digest_or_tag()).await {
            Ok(digest) => digest,
            // Some registries do not implement `HEAD`, and only the response to a `GET` has a message.
            Err(error) if error.response().is_some() && !error.is_transient() => None,
            Err(error) => return Err(self.image_error(error)),
        };
        Ok(digest.and_then(|digest| {
            let id = self.store.status(&format!("{prefix}{digest}"))?.id;
            lease.add(&id);
            Some((digest, Document::parse(self.store.blobs.read(&id).ok()?.into(), None).ok()?))
        }))
    }

    /// Fetches the manifest that has the tag or digest `reference`.
    async fn manifest(&self, reference: &str) -> Result<Document, ImageError> {
        let subject = format!("manifest of {}", self.reference);
        self.repository.manifest(reference).await.map_err(|error| match error {
            Error::TooLarge { limit } => ImageError::TooLarge { subject, limit },
            Error::WrongDigest { expected, actual } => {
                ImageError::WrongDigest { subject, expected: expected.to_string(), actual: actual.to_string() }
            }
            other => self.image_error(other),
        })
    }

    /// Downloads a blob unless it is already stored.
    async fn blob(
        &self,
        descriptor: &Descriptor,
        limit: u64,
        progress: &Progress,
        lease: &mut Lease<'_>,
    ) -> Result<Digest, ImageError> {
        let digest = descriptor.digest;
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

    fn registry_error(&self, message: String) -> ImageError {
        ImageError::Registry { image: self.reference.to_string(), message }
    }

    fn image_error(&self, error: Error) -> ImageError {
        let image = self.reference.to_string();
        let is_denial = |error: &Error| error.response().is_some_and(|it| matches!(it.status.as_u16(), 401 | 403));
        let denied = "pull access denied: the repository does not exist or requires other credentials";

        let message = match &error {
            Error::Timeout => {
                let waited = self.store.config.idle_timeout;
                return ImageError::Stalled { image, registry: self.host.to_owned(), waited };
            }
            Error::NotFound { response, .. } if response.code != relay::LOST => return ImageError::Absent { image },
            Error::Status(_) if is_denial(&error) => format!("{denied}: {error}"),
            Error::Status(response) | Error::NotFound { response, .. } => {
                format!("the registry responded with {response}")
            }
            Error::TokenService { cause, .. } if is_denial(cause) => format!("pull access denied: {error}"),
            _ => error.to_string(),
        };
        if error.is_transient() { ImageError::Connection { image, message } } else { self.registry_error(message) }
    }
}

#[cfg(test)]
mod tests;
