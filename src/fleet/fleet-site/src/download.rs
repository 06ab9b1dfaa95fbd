//! Copies a version and its images from the hub into the site's registry. Blobs that the site has are not downloaded, and a partial
//! one is resumed, also after a reboot.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use client::{
    CliError,
    push::{Blob, RegistryClient},
};
use component_base::blocking;
use fleet::{
    Descriptor, Reader, RegistryError,
    artifact::{self, Artifact, ArtifactError},
    images::Image,
};
use fs_utils::{files, ignore_not_found};
use jiff::Timestamp;
use kube::Client;
use manifest_file::Manifest;
use sha2::{Digest, Sha256};

use crate::Site;

/// The tags that keep a channel's versions, and so their images, in the site's registry.
const LATEST_TAG: &str = "downloaded";
const APPLIED_TAG: &str = "applied";

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error(transparent)]
    Rejected(#[from] ArtifactError),
    #[error("failed to download from the hub")]
    Hub(#[from] RegistryError),
    #[error("failed to download {digest}: the hub responded with {status}")]
    Denied { digest: String, status: http::StatusCode },
    #[error("the download of {0} does not match its digest")]
    Corrupt(String),
    #[error("failed to store a download")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Registry(#[from] Box<CliError>),
}

impl From<CliError> for DownloadError {
    fn from(error: CliError) -> Self {
        Self::Registry(Box::new(error))
    }
}

impl DownloadError {
    /// Whether it is a fault of the link, or of a power cut during an earlier attempt.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Hub(RegistryError::Unavailable(_)) | Self::Corrupt(_))
    }
}

pub struct Downloader<'a> {
    site: &'a Site,
    hub: Client,
    local: RegistryClient,
    name: String,
    /// The local repository of the channel's versions. It is a mirror's, so that no namespace's users can write to it.
    pub repository: String,
    dir: PathBuf,
}

impl<'a> Downloader<'a> {
    pub fn new(site: &'a Site, hub: Client, name: &str) -> Self {
        Self {
            site,
            hub,
            local: RegistryClient(site.client.clone()),
            name: name.to_owned(),
            repository: format!("hub.coracle.internal/{name}"),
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
        let mut hub = Reader::new(self.hub.clone());
        let artifact = Artifact::read(&mut hub, &self.name, digest).await?;
        let objects = artifact.admit(&self.name, self.site.config.keys.as_ref(), applied)?;

        let mut images = Vec::new();
        for reference in artifact::images_of(&objects)? {
            images.push(Image::read(&mut hub, &reference, Some(architectures)).await?);
        }
        self.delete_spools(|path| images.iter().flat_map(Image::blobs).all(|blob| self.spool(blob) != path))?;

        for image in &images {
            for blob in image.blobs() {
                self.copy_blob(&image.repository, &image.repository, blob).await?;
            }
            for (reference, manifest) in &image.manifests {
                self.local.put_manifest(&image.repository, reference, manifest).await?;
            }
        }

        for known in [artifact.content.clone(), artifact::CONFIG.into()] {
            self.local.put_blob(&self.repository, &Blob::in_memory(known)).await?;
        }
        for blob in artifact.manifest.blobs() {
            self.copy_blob(&self.name, &self.repository, blob).await?;
        }
        self.local.put_manifest(&self.repository, LATEST_TAG, &artifact.manifest).await?;
        Ok((artifact, objects))
    }

    /// Keeps a version in the registry after later ones have been downloaded.
    pub async fn retain(&self, digest: &str) {
        let tag = async {
            let manifest = Reader::new(self.site.client.clone()).manifest(&self.repository, digest).await?;
            Ok::<_, DownloadError>(self.local.put_manifest(&self.repository, APPLIED_TAG, &manifest).await?)
        };
        if let Err(error) = tag.await {
            tracing::warn!(channel = self.name, digest, %error, "failed to tag the applied version");
        }
    }

    async fn copy_blob(&self, from: &str, to: &str, blob: &Descriptor) -> Result<(), DownloadError> {
        let digest = blob.digest.clone();
        if self.local.mount_blob(to, &digest).await? {
            return Ok(());
        }

        files::create_private_dir(&self.dir)?;
        let spool = self.spool(blob);
        let path = format!("/v2/{from}/blobs/{digest}");
        let is_intact = match upgrade::download(&self.hub, &path, &spool, blob.size, self.site.config.disk_budget).await
        {
            Ok(()) => {
                let spool = spool.clone();
                blocking::run(move || digest_of(&spool)).await? == digest
            }
            Err(upgrade::DownloadError::Corrupt) => false,
            Err(upgrade::DownloadError::Rejected(status)) => return Err(DownloadError::Denied { digest, status }),
            Err(upgrade::DownloadError::Disk(error)) => return Err(error.into()),
        };

        if is_intact {
            self.local.put_blob(to, &Blob::of_file(&digest, spool.clone())?).await?;
        }
        fs::remove_file(&spool)?;
        if is_intact { Ok(()) } else { Err(DownloadError::Corrupt(digest)) }
    }

    fn spool(&self, blob: &Descriptor) -> PathBuf {
        self.dir.join(&blob.digest)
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

fn digest_of(path: &Path) -> io::Result<String> {
    let mut hash = Sha256::new();
    io::copy(&mut File::open(path)?, &mut hash)?;
    Ok(format!("sha256:{:x}", hash.finalize()))
}
