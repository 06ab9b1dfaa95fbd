//! Copies a version and its images from the hub into the site's registry. Blobs that the site has are not downloaded, and a partial
//! one is resumed, also after a reboot.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fleet::{
    artifact::{self, Artifact, ArtifactError},
    images::{Image, stored_blobs},
};
use fs_utils::{files, ignore_not_found};
use jiff::Timestamp;
use kube::Client;
use manifest_file::Manifest;
use oci::{Content, Descriptor, Repository};

use crate::Site;

/// The tags that keep a channel's versions, and so their images, in the site's registry.
const LATEST_TAG: &str = "downloaded";
const APPLIED_TAG: &str = "applied";

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Rejected(#[from] ArtifactError),
    #[error("failed to download from the hub")]
    Hub(#[source] oci::Error),
    #[error("failed to store a download")]
    Disk(#[from] io::Error),
    #[error("failed to write to the site's registry")]
    Local(#[from] oci::Error),
}

impl DownloadError {
    /// Whether it is a fault of the link.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Hub(error) if error.is_transient())
    }
}

pub struct Downloader<'a> {
    site: &'a Site,
    hub: oci::Client,
    local: oci::Client,
    name: String,
    /// The local repository of the channel's versions. It is a mirror's, so that no namespace's users can write to it.
    pub repository: Repository,
    dir: PathBuf,
}

impl<'a> Downloader<'a> {
    pub fn new(site: &'a Site, hub: Client, name: &str) -> Self {
        let local = oci::Client::new(api_client::service(&site.client));
        Self {
            site,
            hub: oci::Client::new(api_client::service(&hub)),
            name: name.to_owned(),
            repository: local.repository(&format!("hub.coracle.internal/{name}")),
            local,
            dir: site.config.download_dir.join(name.replace('/', "%")),
        }
    }

    /// Returns the version and its objects. `applied` is the time of the version that the site has.
    pub async fn download(
        &self,
        digest: &str,
        architectures: &[String],
        applied: Option<Timestamp>,
    ) -> Result<(Artifact, Vec<Manifest>), DownloadError> {
        let channel = self.hub.repository(&self.name);
        let artifact = Artifact::read(&channel, digest).await.map_err(DownloadError::Hub)?;
        let objects = artifact.admit(&self.name, self.site.config.keys.as_ref(), applied)?;

        let mut images = Vec::new();
        for reference in artifact::images_of(&objects)? {
            images.push(Image::read(&self.hub, &reference, Some(architectures)).await.map_err(DownloadError::Hub)?);
        }
        self.delete_spools(|path| images.iter().flat_map(Image::blobs).all(|blob| self.spool(blob) != path))?;

        for image in &images {
            let copy = self.local.repository(image.repository.name());
            for blob in image.blobs() {
                self.copy_blob(&image.repository, &copy, blob).await?;
            }
            for (reference, manifest) in &image.manifests {
                copy.put_manifest(reference, manifest).await?;
            }
        }

        artifact.put_blobs(&self.repository).await?;
        for blob in stored_blobs(&artifact.manifest) {
            self.copy_blob(&channel, &self.repository, blob).await?;
        }
        self.repository.put_manifest(LATEST_TAG, &artifact.manifest).await?;
        Ok((artifact, objects))
    }

    /// Keeps a version in the registry after later ones have been downloaded.
    pub async fn retain(&self, digest: &str) {
        let tag = async { self.repository.put_manifest(APPLIED_TAG, &self.repository.manifest(digest).await?).await };
        if let Err(error) = tag.await {
            tracing::warn!(%error, "failed to tag the applied version");
        }
    }

    async fn copy_blob(&self, from: &Repository, to: &Repository, blob: &Descriptor) -> Result<(), DownloadError> {
        if to.mount_blob(blob.digest).await? {
            return Ok(());
        }

        files::create_private_dir(&self.dir)?;
        let spool = self.spool(blob);
        from.save_blob(blob.digest, blob.size, &spool, self.site.config.disk_budget)
            .await
            .map_err(DownloadError::Hub)?;
        to.put_blob(blob.digest, &Content::File(spool.clone())).await?;
        Ok(fs::remove_file(spool)?)
    }

    fn spool(&self, blob: &Descriptor) -> PathBuf {
        self.dir.join(blob.digest.to_string())
    }

    fn delete_spools(&self, is_obsolete: impl Fn(&Path) -> bool) -> io::Result<()> {
        for entry in ignore_not_found(fs::read_dir(&self.dir).map(Some))?.into_iter().flatten() {
            let path = entry?.path();
            if is_obsolete(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}
