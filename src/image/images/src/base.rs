//! Downloads the base image of a build, for any architecture. It needs no store, and so also works on a developer's host.

use std::{collections::BTreeMap, path::Path, time::Duration};

use image_reference::Reference;
use oci::{Content, Descriptor, Digest, Document, Error, INDEX_DEPTH_MAX, Payload, Repository, platform};

use crate::{
    ImageError, Registries,
    blobs::{Blobs, require_sha256},
    transport,
};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Selects the entry of an index for an architecture, like [`platform::baseline`].
type SelectEntry = for<'a> fn(&'a [Descriptor], &str) -> Option<&'a Descriptor>;

/// An image of a remote registry. Each method tries the registry's mirrors first.
pub struct RemoteImage {
    reference: Reference,
    clients: Vec<Repository>,
}

impl RemoteImage {
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the reference or the registry's settings are invalid.
    pub fn new(reference: &str, registries: &Registries) -> Result<Self, ImageError> {
        let reference = reference.parse()?;
        let endpoints = registries.endpoints(&reference, None)?;
        let clients = endpoints.iter().map(|endpoint| transport::repository(endpoint, IDLE_TIMEOUT));
        Ok(Self { reference, clients: clients.collect::<Result<_, _>>()? })
    }

    /// Returns the digest that the reference names now.
    ///
    /// # Errors
    /// Fails if no registry serves the image.
    pub async fn resolve(&self) -> Result<Digest, ImageError> {
        let tag = self.reference.digest_or_tag();
        self.with_any_client(async |client| match client.resolve(tag).await.map_err(|error| self.error(error))? {
            Some(digest) => Ok(digest),
            None => Ok(client.manifest(tag).await.map_err(|error| self.error(error))?.digest),
        })
        .await
    }

    /// Downloads the image that `select` picks for `architecture` into `dir`. The result has one manifest.
    ///
    /// # Errors
    /// Fails if no registry serves the image, an index lacks the platform, or a digest does not match.
    pub async fn download(&self, select: SelectEntry, architecture: &str, dir: &Path) -> Result<Payload, ImageError> {
        let blobs = Blobs::open(dir)?;
        self.with_any_client(async |client| {
            let manifest = self.platform_manifest(client, select, architecture).await?;

            let mut files = BTreeMap::new();
            for blob in manifest.blobs() {
                if !blobs.has(&require_sha256(blob.digest)?) {
                    self.download_blob(client, blob, &blobs).await?;
                }
                files.insert(blob.digest, Content::File(blobs.path(&blob.digest)));
            }
            Ok(Payload::new(manifest, Vec::new(), files))
        })
        .await
    }

    /// Returns the first success, or else the first error, since a mirror is the endpoint that is meant to work.
    async fn with_any_client<T>(
        &self,
        request: impl AsyncFn(&Repository) -> Result<T, ImageError>,
    ) -> Result<T, ImageError> {
        let mut first_error = None;
        for client in &self.clients {
            match request(client).await {
                Ok(value) => return Ok(value),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| ImageError::Absent { image: self.reference.to_string() }))
    }

    async fn platform_manifest(
        &self,
        client: &Repository,
        select: SelectEntry,
        architecture: &str,
    ) -> Result<Document, ImageError> {
        let unusable = |problem| ImageError::Layout { image: self.reference.to_string(), problem };

        let mut reference = self.reference.digest_or_tag().to_owned();
        for _ in 0..=INDEX_DEPTH_MAX {
            let manifest = client.manifest(&reference).await.map_err(|error| self.error(error))?;
            if !manifest.is_index() {
                return Ok(manifest);
            }

            let Some(entry) = select(&manifest.manifests, architecture) else {
                let available = platform::available(&manifest.manifests);
                return Err(unusable(format!("built for {available}, and not linux/{architecture}")));
            };
            reference = entry.digest.to_string();
        }
        Err(unusable("its indexes are nested too deeply".to_owned()))
    }

    async fn download_blob(&self, client: &Repository, blob: &Descriptor, blobs: &Blobs) -> Result<Digest, ImageError> {
        let mut download = client.download(blob.digest, Some(blob.size), 0);
        let mut writer = blobs.writer(blob.size)?;
        while let Some(chunk) = download.next().await.map_err(|error| self.error(error))? {
            writer.write(&chunk)?;
        }
        writer.finish(Some(&blob.digest))
    }

    fn error(&self, error: Error) -> ImageError {
        let image = self.reference.to_string();
        let message = error.to_string();
        if error.is_transient() {
            ImageError::Connection { image, message }
        } else {
            ImageError::Registry { image, message }
        }
    }
}
