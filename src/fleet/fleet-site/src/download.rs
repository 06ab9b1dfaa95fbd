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
use fs_utils::{disk_budget::Writer, files, filesystem::Space, ignore_not_found};
use jiff::Timestamp;
use kube::Client;
use manifest_file::Manifest;
use oci::{Content, Descriptor, Repository};

use crate::{
    Site,
    records::{List, Records},
    space,
};

/// The tags that keep a channel's versions, and so their images, in the site's registry.
const LATEST_TAG: &str = "downloaded";
const APPLIED_TAG: &str = "applied";
/// An image takes its size in the spool, in the registry and in the node's store, and more once it is unpacked or compiled.
const COPIES_OF_AN_IMAGE: u64 = 4;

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
    #[error("failed to record the downloaded images")]
    Record(#[from] Box<kube::Error>),
}

impl DownloadError {
    /// Whether it is a fault of the link.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Hub(error) if error.is_transient())
    }

    fn may_be_lack_of_space(&self) -> bool {
        matches!(self, Self::Disk(_) | Self::Local(_) | Self::Hub(oci::Error::File { .. }))
    }
}

pub struct Downloader<'a> {
    site: &'a Site,
    records: &'a Records,
    hub: oci::Client,
    local: oci::Client,
    name: String,
    /// The local repository of the channel's versions. It is a mirror's, so that no namespace's users can write to it.
    pub repository: Repository,
    dir: PathBuf,
}

impl<'a> Downloader<'a> {
    pub fn new(site: &'a Site, records: &'a Records, hub: Client, name: &str) -> Self {
        let local = oci::Client::new(api_client::service(&site.client));
        Self {
            site,
            records,
            hub: oci::Client::new(api_client::service(&hub)),
            name: name.to_owned(),
            repository: repository(&local, name),
            local,
            dir: site.config.download_dir.join(name.replace('/', "%")),
        }
    }

    /// Returns the version and its objects. `applied` is the time of the version that the site has, unless the hub orders them.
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
        let references = artifact::images_of(&objects)?;
        for reference in &references {
            images.push(Image::read(&self.hub, reference, Some(architectures)).await.map_err(DownloadError::Hub)?);
        }
        self.delete_spools(|path| images.iter().flat_map(Image::blobs).all(|blob| self.spool(blob) != path))?;

        if self.lacks_space(&images) {
            self.free_space(&objects, architectures).await;
        }
        match self.copy(&channel, &artifact, &images).await {
            // The registry has a quota too.
            Err(error) if error.may_be_lack_of_space() => {
                self.free_space(&objects, architectures).await;
                self.copy(&channel, &artifact, &images).await?;
            }
            result => result?,
        }

        let names = references.iter().map(ToString::to_string).collect();
        self.records.extend(List::DownloadedImages, names).await.map_err(Box::new)?;
        Ok((artifact, objects))
    }

    /// Returns the objects of the last version that the channel `name` has downloaded, or none if that is unreadable.
    pub async fn latest(&self, name: &str) -> Vec<Manifest> {
        self.read(name, LATEST_TAG).await
    }

    /// Returns the objects of a version of the channel `name`, or none if that is unreadable.
    pub async fn read(&self, name: &str, reference: &str) -> Vec<Manifest> {
        let artifact = Artifact::read(&repository(&self.local, name), reference).await;
        artifact.ok().and_then(|artifact| artifact::unpack(&artifact.content).ok()).unwrap_or_default()
    }

    fn lacks_space(&self, images: &[Image]) -> bool {
        let bytes = images.iter().flat_map(Image::blobs).map(|blob| blob.size).fold(0, u64::saturating_add);
        let space = self.dir.ancestors().find_map(|dir| Space::of(dir).ok());
        space.is_some_and(|space| {
            self.site.config.disk_budget.spare(Writer::Image, space) < bytes.saturating_mul(COPIES_OF_AN_IMAGE)
        })
    }

    /// Keeps the new version, the applied ones, and those that other channels are about to apply.
    async fn free_space(&self, objects: &[Manifest], architectures: &[String]) {
        let mut versions = objects.to_vec();
        for name in self.records.names().await {
            let record = self.records.get(&name).await;
            for version in record.applied.iter().chain(&record.pending) {
                versions.extend(self.read(&name, &version.digest).await);
            }
            if name != self.name {
                versions.extend(self.latest(&name).await);
            }
        }
        if let Err(error) = Box::pin(space::free(self.site, self.records, &versions, architectures)).await {
            tracing::warn!(%error, "failed to free the disk space of old versions");
        }
    }

    async fn copy(&self, channel: &Repository, artifact: &Artifact, images: &[Image]) -> Result<(), DownloadError> {
        for image in images {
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
            self.copy_blob(channel, &self.repository, blob).await?;
        }
        Ok(self.repository.put_manifest(LATEST_TAG, &artifact.manifest).await?)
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

fn repository(local: &oci::Client, channel: &str) -> Repository {
    local.repository(&format!("hub.coracle.internal/{channel}"))
}
