//! Extracts the images of an archive in the form that a registry accepts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{
    ArchiveError,
    contents::{Contents, Listing},
    selection,
    signatures::Attachment,
};
use crate::{
    ImageError,
    blobs::{Blobs, Digest},
    manifest::{INDEX_DEPTH_MAX, Manifest, OCI_INDEX, OCI_MANIFEST},
    signatures::signature_tag,
};

/// Bounds the work for an archive whose indexes list each other many times.
const MANIFESTS_MAX: usize = 1000;

/// An OCI layout or a `docker save` archive whose blobs have been copied to a directory.
#[derive(Debug)]
pub struct ExtractedArchive {
    file: PathBuf,
    blobs: Blobs,
    listing: Listing,
}

/// One image of an [`ExtractedArchive`].
#[derive(Debug, Default)]
pub struct ExtractedImage {
    /// The files of the configs and layers.
    pub blobs: BTreeMap<Digest, PathBuf>,
    /// The manifests with their media types. An index follows its entries, so the last one is the image's root.
    pub manifests: Vec<(String, Vec<u8>)>,
    /// The cosign signatures of the manifests.
    pub signatures: Vec<ExtractedSignature>,
}

/// A manifest with cosign signatures.
#[derive(Debug)]
pub struct ExtractedSignature {
    /// The tag or digest under which to push it, so that clients find it.
    pub reference: String,
    /// Its media type and content.
    pub manifest: (String, Vec<u8>),
}

impl ExtractedArchive {
    /// Extracts `file` into the empty directory `dir`.
    ///
    /// # Errors
    /// Fails if `file` is not an image archive, or has content that does not match its digest.
    pub fn open(file: &Path, dir: &Path) -> Result<Self, ImageError> {
        let blobs = Blobs::open(dir)?;
        let listing = Contents::read(file, &blobs, &mut |_| {})?;
        Ok(Self { file: file.to_owned(), blobs, listing })
    }

    /// Returns the image that an import under `name` selects. A multi-platform image is kept whole if the archive has all
    /// its platforms, and is otherwise reduced to one.
    ///
    /// # Errors
    /// Fails if the archive has no such image, or only a part of it.
    pub fn image(&self, name: &str) -> Result<ExtractedImage, ImageError> {
        let entry = selection::named(&self.listing.entries, &name.parse()?).map_err(ImageError::archive(&self.file))?;
        let root = Digest::parse(&entry.digest)?;

        let mut image = ExtractedImage::default();
        image.add(&self.blobs, &root, INDEX_DEPTH_MAX).map_err(ImageError::archive(&self.file))?;

        let subjects: Vec<Digest> = image.manifests.iter().map(|(_, bytes)| Digest::of(bytes)).collect();
        for attachment in self.listing.attachments.iter().filter(|attachment| subjects.contains(&attachment.subject)) {
            image.add_signature(&self.blobs, attachment).map_err(ImageError::archive(&self.file))?;
        }
        Ok(image)
    }
}

impl ExtractedImage {
    fn add_signature(&mut self, blobs: &Blobs, attachment: &Attachment) -> Result<(), ArchiveError> {
        let Attachment { digest, subject, is_referrer } = attachment;
        let mut extracted = Self::default();
        extracted.add(blobs, digest, 1)?;

        let reference = if *is_referrer { digest.to_string() } else { signature_tag(subject) };
        self.signatures.extend(extracted.manifests.pop().map(|manifest| ExtractedSignature { reference, manifest }));
        self.blobs.append(&mut extracted.blobs);
        Ok(())
    }

    /// Adds a manifest and everything that it refers to. Returns whether the last manifest is `digest` itself, and not
    /// one platform of it.
    fn add(&mut self, blobs: &Blobs, digest: &Digest, depth: usize) -> Result<bool, ArchiveError> {
        if depth == 0 || self.manifests.len() >= MANIFESTS_MAX {
            return Err(ArchiveError::TooManyManifests);
        }
        let find = |digest: &str| {
            let found = Digest::parse(digest).ok().filter(|digest| blobs.has(digest));
            found.ok_or_else(|| ArchiveError::MissingBlob(digest.to_owned()))
        };
        let bytes = blobs.read(&find(digest.as_str())?)?;
        let mut manifest: Manifest = serde_json::from_slice(&bytes)
            .map_err(|source| ArchiveError::Manifest { digest: digest.clone(), source })?;

        for descriptor in manifest.config.iter().chain(&manifest.layers) {
            let digest = find(&descriptor.digest)?;
            self.blobs.insert(digest.clone(), blobs.path(&digest));
        }

        let listed = manifest.manifests.len();
        manifest.manifests.retain(|entry| find(&entry.digest).is_ok());
        if manifest.manifests.len() < listed {
            let entry = manifest.select().or(manifest.manifests.first());
            let entry = entry.ok_or_else(|| ArchiveError::MissingPlatforms(digest.clone()))?;
            return self.add(blobs, &find(&entry.digest)?, depth - 1).map(|_| false);
        }
        for entry in &manifest.manifests {
            if !self.add(blobs, &find(&entry.digest)?, depth - 1)? {
                return Ok(false);
            }
        }

        let default_type = if manifest.is_index() { OCI_INDEX } else { OCI_MANIFEST };
        self.manifests.push((manifest.media_type.unwrap_or_else(|| default_type.to_owned()), bytes));
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn index_is_kept_only_if_all_its_platforms_are_present() {
        let layout = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(layout.path()).unwrap();
        let put = |content: Value| json!({"digest": blobs.put(content.to_string().as_bytes()).unwrap()});
        let image = |name: &str| put(json!({"schemaVersion": 2, "config": put(json!(name)), "layers": []}));
        let first = image("first");
        let second = image("second");
        let index = put(json!({"schemaVersion": 2, "manifests": [first, second]}));
        fs::write(layout.path().join("index.json"), json!({"schemaVersion": 2, "manifests": [index]}).to_string())
            .unwrap();

        let extract = || {
            let image = ExtractedArchive::open(layout.path(), tempfile::tempdir().unwrap().path())?.image("app")?;
            let manifests = image.manifests.iter().map(|(_, bytes)| json!({"digest": Digest::of(bytes)}));
            Ok::<_, ImageError>((manifests.collect::<Vec<_>>(), image.blobs.len()))
        };
        assert_eq!(extract().unwrap(), (vec![first.clone(), second.clone(), index], 2));

        blobs.remove(&Digest::parse(first["digest"].as_str().unwrap()).unwrap()).unwrap();
        assert_eq!(extract().unwrap(), (vec![second], 1));

        blobs.remove(&Digest::of(b"\"second\"")).unwrap();
        assert!(extract().unwrap_err().to_string().contains("is not in the archive"));
    }
}
