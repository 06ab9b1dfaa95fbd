//! Downloads the base image of a build, for any architecture. It needs no store, and so also works on a developer's host.

use std::{path::Path, time::Duration};

use image_reference::Reference;

use crate::{
    ExtractedImage, ImageError, Registries,
    blobs::{Blobs, Digest},
    manifest::{Descriptor, INDEX_DEPTH_MAX, Manifest, OCI_MANIFEST},
    platform,
    registry_client::{failure::RequestError, remote::RemoteClient, retry::with_retries},
};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An image of a remote registry. Each method tries the registry's mirrors first.
pub struct RemoteImage {
    reference: Reference,
    clients: Vec<RemoteClient>,
}

impl RemoteImage {
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the reference or the registry's settings are invalid.
    pub fn new(reference: &str, registries: &Registries) -> Result<Self, ImageError> {
        let mut image = Self { reference: reference.parse()?, clients: Vec::new() };
        for endpoint in registries.endpoints(&image.reference, None)? {
            let tls = endpoint.tls.client_config()?;
            let client = RemoteClient::new(endpoint, tls, IDLE_TIMEOUT).map_err(|error| image.error(error))?;
            image.clients.push(client);
        }
        Ok(image)
    }

    /// Returns the digest that the reference names now.
    ///
    /// # Errors
    /// Fails if no registry serves the image.
    pub async fn resolve(&self) -> Result<Digest, ImageError> {
        let tag = self.reference.digest_or_tag();
        self.with_any_client(async |client| match self.send(|| client.resolve(tag)).await? {
            Some(digest) => Ok(digest),
            None => Ok(Digest::of(&self.manifest(client, tag).await?.1)),
        })
        .await
    }

    /// Downloads the image for `linux/ARCHITECTURE` into `dir`. The result has one manifest.
    ///
    /// # Errors
    /// Fails if no registry serves the image, an index lacks the platform, or a digest does not match.
    pub async fn download(&self, architecture: &str, dir: &Path) -> Result<ExtractedImage, ImageError> {
        let blobs = Blobs::open(dir)?;
        self.with_any_client(async |client| {
            let (manifest, bytes) = self.platform_manifest(client, &format!("linux/{architecture}")).await?;

            let mut image = ExtractedImage::default();
            for descriptor in manifest.config.iter().chain(&manifest.layers) {
                let digest = self.blob(client, descriptor, &blobs).await?;
                image.blobs.insert(digest.clone(), blobs.path(&digest));
            }
            image.manifests.push((manifest.media_type.unwrap_or_else(|| OCI_MANIFEST.to_owned()), bytes));
            Ok(image)
        })
        .await
    }

    /// Returns the first success, or else the first error, since a mirror is the endpoint that is meant to work.
    async fn with_any_client<T>(
        &self,
        request: impl AsyncFn(&RemoteClient) -> Result<T, ImageError>,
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

    async fn platform_manifest(&self, client: &RemoteClient, wanted: &str) -> Result<(Manifest, Vec<u8>), ImageError> {
        let unusable = |problem| ImageError::Layout { image: self.reference.to_string(), problem };
        let is_wanted = |entry: &&Descriptor| entry.platform.as_ref().is_some_and(|it| platform::display(it) == wanted);

        let mut reference = self.reference.digest_or_tag().to_owned();
        for _ in 0..=INDEX_DEPTH_MAX {
            let (manifest, bytes) = self.manifest(client, &reference).await?;
            if !manifest.is_index() {
                return Ok((manifest, bytes));
            }

            let Some(entry) = manifest.manifests.iter().find(is_wanted) else {
                return Err(unusable(format!(
                    "built for {}, and not {wanted}",
                    platform::available(&manifest.manifests)
                )));
            };
            reference = Digest::parse(&entry.digest)?.into();
        }
        Err(unusable("its indexes are nested too deeply".to_owned()))
    }

    /// Fetches the manifest that has the tag or digest `reference`.
    async fn manifest(&self, client: &RemoteClient, reference: &str) -> Result<(Manifest, Vec<u8>), ImageError> {
        let bytes = self.send(|| client.manifest(reference)).await?;
        let actual = Digest::of(&bytes);
        if reference.contains(':') && actual.as_str() != reference {
            let subject = format!("manifest of {}", self.reference);
            return Err(ImageError::WrongDigest { subject, expected: reference.to_owned(), actual: actual.into() });
        }

        let invalid = |error| self.error(RequestError::Other(format!("invalid manifest: {error}")));
        Ok((serde_json::from_slice(&bytes).map_err(invalid)?, bytes.into()))
    }

    async fn blob(&self, client: &RemoteClient, descriptor: &Descriptor, blobs: &Blobs) -> Result<Digest, ImageError> {
        let digest = Digest::parse(&descriptor.digest)?;
        if blobs.has(&digest) {
            return Ok(digest);
        }

        let mut response = self.send(|| client.blob(digest.as_str(), 0)).await?;
        let mut writer = blobs.writer(descriptor.size)?;
        while let Some(chunk) = response.chunk().await.map_err(|error| self.error(error.into()))? {
            writer.write(&chunk)?;
        }
        writer.finish(Some(&digest))
    }

    async fn send<T, F>(&self, request: impl Fn() -> F) -> Result<T, ImageError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        with_retries(&self.reference, IDLE_TIMEOUT, request).await.map_err(|error| self.error(error))
    }

    fn error(&self, error: RequestError) -> ImageError {
        let image = self.reference.to_string();
        let message = error.to_string();
        if error.is_transient() {
            ImageError::Connection { image, message }
        } else {
            ImageError::Registry { image, message }
        }
    }
}
