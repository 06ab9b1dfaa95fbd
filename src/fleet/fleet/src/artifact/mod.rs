//! A version of a channel: an OCI artifact with a tarball of manifests, as `flux push artifact` creates it.
//!
//! A signature covers the channel's name, the version's time and its content. A site that verifies signatures never applies an earlier
//! version than it has, so a rollback is a new manifest with the old content and a later time. The time is a logical clock: a publisher
//! chooses one after those of the channel's versions, whatever its own clock is. Other sites use the order of the hub's
//! [`Rollout`](crate::Rollout).

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::Path,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use image_reference::Reference;
use jiff::Timestamp;
use k8s_openapi::Resource;
use manifest_file::{Manifest, directory};
use oci::{
    ANNOTATION_CREATED, Content, Descriptor, Digest, Document, Repository,
    channel::{CONFIG_TYPE, KEEPS_ANNOTATION},
};
use serde_json::{Value, json};
use signature::{PrivateKey, PublicKeys, SigningError};

use crate::{Site, images};

/// The config of every artifact that this creates.
const CONFIG: &[u8] = b"{}";
/// The size limit of the tarball, with and without compression.
pub const CONTENT_BYTES_MAX: usize = 32 << 20;
/// The kind of an object that names a release of Coracle. It exists only in artifacts.
const RELEASE_KIND: &str = "Release";
const CONTENT_TYPE: &str = "application/vnd.cncf.flux.content.v1.tar+gzip";
const FILE_NAME: &str = "manifests.yaml";
const SIGNATURE: &str = "dev.coracle.signature";
/// Present if the publisher has passed `--yes`. In a signed version, its value is a second signature.
const CONFIRMATION: &str = "dev.coracle.confirmation";
const TIMEOUT: &str = "dev.coracle.timeout-seconds";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// The reason that an artifact is not applied.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum ArtifactError {
    #[error("the artifact is not a gzipped tarball of manifests: {0}")]
    Archive(#[from] std::io::Error),
    #[error("the manifests exceed {CONTENT_BYTES_MAX} bytes")]
    TooLarge,
    #[error("failed to parse {path}: {problem}")]
    File { path: String, problem: String },
    #[error("the artifact has no manifests")]
    Empty,
    #[error("a release of Coracle needs a channel of its own")]
    Mixed,
    #[error(transparent)]
    Image(#[from] image_reference::InvalidReference),
    #[error("the version is unsigned, and this site has --channel-key-file")]
    Unsigned,
    #[error("the version is not signed for this channel by any key in --channel-key-file")]
    Untrusted,
    #[error("the image {0} has no digest, so the version's signature does not cover it")]
    Unpinned(String),
    #[error(
        "the version is from {created}, and this site has one from {applied}; to go back, sign it again with `coracle \
         channel promote NAME:TAG TAG --signing-key-file`"
    )]
    Older { created: Timestamp, applied: Timestamp },
}

/// A manifest and its tarball.
#[derive(Debug, Clone)]
pub struct Artifact {
    /// Its digest identifies the version.
    pub manifest: Document,
    /// The tarball.
    pub content: Bytes,
}

/// The metadata that a new version gets.
pub struct Stamp<'a> {
    /// The name of the channel, without its tag.
    pub name: &'a str,
    /// Orders the version.
    pub created: Timestamp,
    /// How long each of its workloads may take to become healthy.
    pub timeout: Duration,
    /// Whether sites are to apply it even if it puts data at risk, or takes an app or a host from another.
    pub is_confirmed: bool,
    /// Signs the version.
    pub key: Option<&'a PrivateKey>,
}

impl Artifact {
    /// Packs objects into a tarball for [`Self::new`].
    pub fn pack(objects: &[Value]) -> std::io::Result<Bytes> {
        let text = serde_json::to_vec_pretty(&json!({"apiVersion": "v1", "kind": "List", "items": objects}))?;
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);

        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::best()));
        archive.append_data(&mut header, FILE_NAME, text.as_slice())?;
        Ok(archive.into_inner()?.finish()?.into())
    }

    /// Creates a version from a tarball, whose objects have `images`.
    ///
    /// # Errors
    /// Fails if it cannot be signed.
    pub fn new(content: Bytes, images: &[Reference], stamp: &Stamp<'_>) -> Result<Self, SigningError> {
        let digests: Vec<&str> = images.iter().filter_map(Reference::digest).collect();
        let mut annotations = BTreeMap::from([
            (ANNOTATION_CREATED, stamp.created.to_string()),
            (KEEPS_ANNOTATION, digests.join(",")),
            (TIMEOUT, stamp.timeout.as_secs().to_string()),
        ]);
        let statement = statement(stamp.name, stamp.created, &content);
        let sign = |message: &[u8]| stamp.key.map(|key| key.sign(message).map(|it| STANDARD.encode(it))).transpose();
        annotations.extend(sign(&statement)?.map(|signature| (SIGNATURE, signature)));
        if stamp.is_confirmed {
            annotations.insert(CONFIRMATION, sign(&confirmation(&statement))?.unwrap_or_default());
        }

        let layer = Descriptor::of(CONTENT_TYPE, &content);
        Ok(Self { manifest: Document::image(&Descriptor::of(CONFIG_TYPE, CONFIG), &[layer], &annotations), content })
    }

    /// Reads a version. As in Flux, the tarball is its first layer.
    pub async fn read(repository: &Repository, reference: &str) -> Result<Self, oci::Error> {
        let manifest = repository.manifest(reference).await?;
        let content = match manifest.layers.first() {
            Some(layer) => repository.blob(layer.digest, CONTENT_BYTES_MAX).await?,
            None => Bytes::new(),
        };
        Ok(Self { manifest, content })
    }

    /// Uploads the tarball, and the config of [`Self::new`].
    pub async fn put_blobs(&self, repository: &Repository) -> Result<(), oci::Error> {
        for blob in [self.content.clone(), CONFIG.into()] {
            repository.put_blob(Digest::of(&blob), &Content::Memory(blob)).await?;
        }
        Ok(())
    }

    /// See [`Stamp::timeout`].
    pub fn timeout(&self) -> Duration {
        let seconds = self.manifest.annotations.get(TIMEOUT).and_then(|seconds| seconds.parse::<u32>().ok());
        seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
    }

    /// See [`Stamp::is_confirmed`]. [`Self::admit`] checks that the signer has confirmed it.
    pub fn is_confirmed(&self) -> bool {
        self.manifest.annotations.contains_key(CONFIRMATION)
    }

    /// Returns the digest of the tarball, which stays the same if the version is stamped again.
    pub fn content_digest(manifest: &Document) -> Option<Digest> {
        manifest.layers.first().map(|layer| layer.digest)
    }

    /// Whether it has a signature, which may be invalid.
    pub fn is_signed(&self) -> bool {
        self.manifest.annotations.contains_key(SIGNATURE)
    }

    /// Checks that a site may apply the version of the channel `name`, and returns its objects. `applied` is the time of the version
    /// that the site has.
    ///
    /// # Errors
    /// Fails if the version is unreadable or older, or `keys` do not cover it.
    pub fn admit(
        &self,
        name: &str,
        keys: Option<&PublicKeys>,
        applied: Option<Timestamp>,
    ) -> Result<Vec<Manifest>, ArtifactError> {
        let created = created(&self.manifest);
        if let Some(keys) = keys {
            let signature = self.manifest.annotations.get(SIGNATURE).ok_or(ArtifactError::Unsigned)?;
            let statement = statement(name, created, &self.content);
            let is_valid = |message: &[u8], text| STANDARD.decode(text).is_ok_and(|it| keys.verify(message, &it));
            let confirmed = self.manifest.annotations.get(CONFIRMATION);
            if !is_valid(&statement, signature) || confirmed.is_some_and(|it| !is_valid(&confirmation(&statement), it))
            {
                return Err(ArtifactError::Untrusted);
            }
        }
        if let Some(applied) = applied.filter(|applied| created < *applied) {
            return Err(ArtifactError::Older { created, applied });
        }

        let objects = unpack(&self.content)?;
        match images_of(&objects)?.iter().find(|image| keys.is_some() && image.digest().is_none()) {
            Some(image) => Err(ArtifactError::Unpinned(image.to_string())),
            None => Ok(objects),
        }
    }
}

/// Returns the time that orders a version. One without a time precedes all others.
pub fn created(manifest: &Document) -> Timestamp {
    manifest.annotations.get(ANNOTATION_CREATED).and_then(|time| time.parse().ok()).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// Parses the manifests in a tarball.
///
/// # Errors
/// Fails unless there is an object and every file is valid, because the objects of a broken file would be pruned.
pub fn unpack(content: &[u8]) -> Result<Vec<Manifest>, ArtifactError> {
    let mut tarball = Vec::new();
    GzDecoder::new(content).take(CONTENT_BYTES_MAX as u64 + 1).read_to_end(&mut tarball)?;
    if tarball.len() > CONTENT_BYTES_MAX {
        return Err(ArtifactError::TooLarge);
    }

    let mut objects = Vec::new();
    for entry in tar::Archive::new(tarball.as_slice()).entries()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        let is_manifest = directory::has_extension(&path) && !path.ancestors().any(directory::is_hidden);
        if entry.header().entry_type().is_dir() || !is_manifest {
            continue;
        }

        // The content is sliced, because a sparse entry would expand without limit.
        let start = usize::try_from(entry.raw_file_position()).ok().filter(|_| entry.header().entry_type().is_file());
        let bytes = start.and_then(|start| tarball.get(start..)?.get(..usize::try_from(entry.size()).ok()?));
        let invalid = |problem: String| ArtifactError::File { path: path.display().to_string(), problem };
        let bytes = bytes.ok_or_else(|| invalid("it is not a whole text file".to_owned()))?;
        let text = fs_utils::text::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        objects.extend(parse_file(&path, &text)?);
    }

    match objects.len() {
        0 => Err(ArtifactError::Empty),
        2.. if objects.iter().any(|manifest| is_release(&manifest.object)) => Err(ArtifactError::Mixed),
        _ => Ok(objects),
    }
}

/// Parses one file.
///
/// # Errors
/// Fails if it is invalid, or is empty, as after a failed write.
pub fn parse_file(path: &Path, text: &str) -> Result<Vec<Manifest>, ArtifactError> {
    let invalid = |problem: String| ArtifactError::File { path: path.display().to_string(), problem };
    if text.trim().is_empty() {
        return Err(invalid("it is empty".to_owned()));
    }
    manifest_file::parse(path, text).map_err(|error| invalid(error.to_string()))
}

/// Returns the distinct images of `objects`.
///
/// # Errors
/// Fails if a reference is invalid.
pub fn images_of(objects: &[Manifest]) -> Result<Vec<Reference>, ArtifactError> {
    let mut references = BTreeSet::new();
    for manifest in objects {
        references.extend(images::references(&mut manifest.object.clone()).into_iter().map(std::mem::take));
    }
    references.iter().map(|reference| Ok(reference.parse()?)).collect()
}

/// Returns the object that names a release of Coracle. `image` has its packages, and `upgrade` is the request for the site's hosts.
pub fn release(image: &str, upgrade: &Value) -> Value {
    let spec = json!({"image": image, "upgrade": upgrade});
    json!({"apiVersion": Site::API_VERSION, "kind": RELEASE_KIND, "metadata": {"name": "coracle"}, "spec": spec})
}

/// Whether `object` is from [`release`].
pub fn is_release(object: &Value) -> bool {
    object["apiVersion"] == Site::API_VERSION && object["kind"] == RELEASE_KIND
}

/// Returns the message that is signed.
fn statement(name: &str, created: Timestamp, content: &[u8]) -> Vec<u8> {
    format!("coracle channel 1\n{name}\n{created}\n{}\n", Digest::of(content)).into_bytes()
}

/// Returns the message that is signed to confirm the version of `statement`.
fn confirmation(statement: &[u8]) -> Vec<u8> {
    [statement, b"confirmed\n"].concat()
}

#[cfg(test)]
pub(crate) mod tests;
