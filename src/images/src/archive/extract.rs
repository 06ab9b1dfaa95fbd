//! Extracts the images of an archive in the form that a registry accepts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{Contents, selection};
use crate::{
    ImageError,
    blobs::{Blobs, Digest},
    manifest::{Descriptor, INDEX_DEPTH_MAX, Manifest, OCI_INDEX, OCI_MANIFEST},
};

/// Bounds the work for an archive whose indexes list each other many times.
const MANIFESTS_MAX: usize = 1000;

/// An OCI layout or a `docker save` archive whose blobs have been copied to a directory.
#[derive(Debug)]
pub struct ExtractedArchive {
    file: PathBuf,
    blobs: Blobs,
    entries: Vec<Descriptor>,
}

/// One image of an [`ExtractedArchive`].
#[derive(Debug, Default)]
pub struct ExtractedImage {
    /// The files of the configs and layers.
    pub blobs: BTreeMap<Digest, PathBuf>,
    /// The manifests with their media types. An index follows its entries, so the last one is the image's root.
    pub manifests: Vec<(String, Vec<u8>)>,
}

impl ExtractedArchive {
    /// Extracts `file` into the empty directory `dir`.
    ///
    /// # Errors
    /// Fails if `file` is not an image archive, or has content that does not match its digest.
    pub fn open(file: &Path, dir: &Path) -> Result<Self, ImageError> {
        let blobs = Blobs::open(dir)?;
        let entries = Contents::read(file, &blobs, &mut |_| {})?;
        Ok(Self { file: file.to_owned(), blobs, entries })
    }

    /// Returns the image that an import under `name` selects. A multi-platform image is kept whole if the archive has all
    /// its platforms, and is otherwise reduced to one.
    ///
    /// # Errors
    /// Fails if the archive has no such image, or only a part of it.
    pub fn image(&self, name: &str) -> Result<ExtractedImage, ImageError> {
        let entry = selection::named(&self.entries, &name.parse()?).map_err(ImageError::archive(&self.file))?;
        let root = Digest::parse(&entry.digest)?;

        let mut image = ExtractedImage::default();
        image.add(&self.blobs, &root, INDEX_DEPTH_MAX).map_err(ImageError::archive(&self.file))?;
        Ok(image)
    }
}

impl ExtractedImage {
    /// Adds a manifest and everything that it refers to. Returns whether the last manifest is `digest` itself, and not
    /// one platform of it.
    fn add(&mut self, blobs: &Blobs, digest: &Digest, depth: usize) -> Result<bool, String> {
        if depth == 0 || self.manifests.len() >= MANIFESTS_MAX {
            return Err("it has too many or too deeply nested manifests".to_owned());
        }
        let find = |digest: &str| {
            let found = Digest::parse(digest).ok().filter(|digest| blobs.has(digest));
            found.ok_or_else(|| format!("{digest} is not in the archive"))
        };
        let bytes = blobs.read(&find(digest.as_str())?).map_err(|error| error.to_string())?;
        let mut manifest: Manifest =
            serde_json::from_slice(&bytes).map_err(|error| format!("manifest {digest}: {error}"))?;

        for descriptor in manifest.config.iter().chain(&manifest.layers) {
            let digest = find(&descriptor.digest)?;
            self.blobs.insert(digest.clone(), blobs.path(&digest));
        }

        let listed = manifest.manifests.len();
        manifest.manifests.retain(|entry| find(&entry.digest).is_ok());
        if manifest.manifests.len() < listed {
            let entry = manifest.select().or(manifest.manifests.first());
            let entry = entry.ok_or_else(|| format!("no entry of the index {digest} is in the archive"))?;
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
        let (first, second) = (image("first"), image("second"));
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
