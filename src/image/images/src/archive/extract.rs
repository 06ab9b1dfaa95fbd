//! Extracts the images of an archive in the form that a registry accepts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use oci::{Content, Digest, Document, INDEX_DEPTH_MAX, Payload, platform};

use super::{
    ArchiveError,
    contents::{Contents, Listing},
    selection,
};
use crate::{ImageError, blobs::Blobs};

/// Bounds the work for an archive whose indexes list each other many times.
const MANIFESTS_MAX: usize = 1000;

/// An OCI layout or a `docker save` archive whose blobs have been copied to a directory.
#[derive(Debug)]
pub struct ExtractedArchive {
    file: PathBuf,
    blobs: Blobs,
    listing: Listing,
}

/// The content that has been collected from an archive.
#[derive(Default)]
struct Selection {
    blobs: BTreeMap<Digest, Content>,
    /// An index follows its entries.
    manifests: Vec<Document>,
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
    pub fn image(&self, name: &str) -> Result<Payload, ImageError> {
        let entry = selection::named(&self.listing.entries, &name.parse()?).map_err(ImageError::archive(&self.file))?;
        let mut image = self.extract(entry.digest, INDEX_DEPTH_MAX)?;

        let subjects: Vec<Digest> = image.manifests().map(|manifest| manifest.digest).collect();
        for attachment in self.listing.attachments.iter().filter(|attachment| subjects.contains(&attachment.subject)) {
            let Payload { root, blobs, .. } = self.extract(attachment.digest, 1)?;
            let reference =
                if attachment.is_referrer { root.digest.to_string() } else { attachment.subject.signature_tag() };
            image.signatures.push((reference, root));
            image.blobs.extend(blobs);
        }
        Ok(image)
    }

    fn extract(&self, digest: Digest, depth: usize) -> Result<Payload, ImageError> {
        let mut selection = Selection::default();
        selection.add(&self.blobs, digest, depth).map_err(ImageError::archive(&self.file))?;
        let root = selection.manifests.pop().expect("a manifest was added");
        Ok(Payload::new(root, selection.manifests, selection.blobs))
    }
}

impl Selection {
    /// Adds a manifest and everything that it refers to. Returns whether the last manifest is `digest` itself, and not
    /// one platform of it.
    fn add(&mut self, blobs: &Blobs, digest: Digest, depth: usize) -> Result<bool, ArchiveError> {
        if depth == 0 || self.manifests.len() >= MANIFESTS_MAX {
            return Err(ArchiveError::TooManyManifests);
        }
        let find = |digest: Digest| {
            if blobs.has(&digest) { Ok(digest) } else { Err(ArchiveError::MissingBlob(digest.to_string())) }
        };
        let manifest = Document::parse(blobs.read(&find(digest)?)?.into(), None)
            .map_err(|source| ArchiveError::Manifest { digest, source })?;

        for blob in manifest.blobs() {
            self.blobs.insert(find(blob.digest)?, Content::File(blobs.path(&blob.digest)));
        }

        let present = Vec::from_iter(manifest.manifests.iter().filter(|entry| blobs.has(&entry.digest)).cloned());
        if present.len() < manifest.manifests.len() {
            let entry =
                platform::for_host(&present).or(present.first()).ok_or(ArchiveError::MissingPlatforms(digest))?;
            return self.add(blobs, entry.digest, depth - 1).map(|_| false);
        }
        for entry in present {
            if !self.add(blobs, entry.digest, depth - 1)? {
                return Ok(false);
            }
        }

        self.manifests.push(manifest);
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
            let manifests = image.manifests().map(|manifest| json!({"digest": manifest.digest}));
            Ok::<_, ImageError>((manifests.collect::<Vec<_>>(), image.blobs.len()))
        };
        assert_eq!(extract().unwrap(), (vec![first.clone(), second.clone(), index], 2));

        blobs.remove(&Digest::parse(first["digest"].as_str().unwrap()).unwrap()).unwrap();
        assert_eq!(extract().unwrap(), (vec![second], 1));

        blobs.remove(&Digest::of(b"\"second\"")).unwrap();
        assert!(extract().unwrap_err().to_string().contains("is not in the archive"));
    }
}
