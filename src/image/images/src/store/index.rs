//! The index of images and their names, stored in `images.json`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs, io,
    path::Path,
};

use fs_utils::mirror;
use image_reference::{Reference, normalize};
use oci::Digest;
use serde::{Deserialize, Serialize};

use super::{integrity::trees, tree_checksum::TreeChecksum};
use crate::{ImageError, ImageRecord, Signature};

/// All images, by manifest digest.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub images: BTreeMap<Digest, ImageRecord>,
    /// The checksums of the images' directories, by relative path. An earlier release drops them when it writes the index.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checksums: BTreeMap<String, TreeChecksum>,
    #[serde(skip)]
    by_name: HashMap<String, Digest>,
}

/// The references under which an image is added, and the signatures that came with them.
#[derive(Debug, Default)]
pub struct Names {
    pub tags: BTreeSet<String>,
    pub digests: BTreeSet<String>,
    /// Whether the image is imported from a file.
    pub imported: bool,
    /// The result of [`crate::Store::admit`], which includes the signatures that are stored already.
    pub signatures: Vec<Signature>,
}

impl Names {
    /// Derives the references from the requested `reference` and the `digest` it resolved to.
    pub fn new(reference: &Reference, digest: &Digest) -> Self {
        let repository = reference.name();
        let digests = BTreeSet::from([format!("{repository}@{digest}")]);
        let tags = match (reference.tag(), reference.digest()) {
            (Some(tag), None) => BTreeSet::from([format!("{repository}:{tag}")]),
            _ => BTreeSet::new(),
        };
        Self { tags, digests, ..Self::default() }
    }
}

impl Index {
    /// Reads the index at `path`, after repairing it. A missing file is an empty index.
    pub fn read(path: &Path) -> Result<Self, ImageError> {
        mirror::repair(path, |text| serde_json::from_str::<Self>(text).is_ok());
        let mut index: Self = match fs::read(path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| ImageError::Layout {
                image: path.display().to_string(),
                problem: format!("the image index is corrupt: {error}"),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(ImageError::io("read", path)(error)),
        }?;
        index.index_names();
        Ok(index)
    }

    /// Looks up an image by tag, digest or ID.
    pub fn find(&self, reference: &str) -> Option<&ImageRecord> {
        let id = Digest::parse(reference).or_else(|_| Digest::parse(&format!("sha256:{reference}")));
        if let Some(record) = id.ok().and_then(|id| self.images.get(&id)) {
            return Some(record);
        }
        let name = normalize(reference).ok()?;
        self.images.get(self.by_name.get(&name)?)
    }

    /// Rebuilds the lookup of tags and digests, after a change to `images`.
    pub fn index_names(&mut self) {
        // If images share a name, the lowest ID wins.
        let names = self
            .images
            .values()
            .rev()
            .flat_map(|image| image.tags.iter().chain(&image.digests).map(|name| (name.clone(), image.id)));
        self.by_name = names.collect();
    }

    /// Drops the checksums of directories that no image has.
    pub fn prune_checksums(&mut self) {
        let used: BTreeSet<String> = self.images.values().flat_map(trees).collect();
        self.checksums.retain(|tree, _| used.contains(tree));
    }

    /// Returns all content that images reference.
    pub fn needed(&self) -> BTreeSet<&Digest> {
        self.images.values().flat_map(ImageRecord::content).collect()
    }

    /// Inserts `record`, moves `names` to it, and drops images that are left without a reference.
    pub fn insert(&mut self, record: ImageRecord, names: Names) -> ImageRecord {
        let id = record.id;
        for other in self.images.values_mut() {
            other.tags.retain(|tag| !names.tags.contains(tag));
            if other.tags.is_empty() && other.id != id {
                other.digests.retain(|digest| !names.digests.contains(digest));
            }
        }

        let entry = self.images.entry(id).or_insert(record);
        entry.imported_tags.retain(|tag| !names.tags.contains(tag));
        if names.imported {
            let given = if names.tags.is_empty() { &names.digests } else { &names.tags };
            entry.imported_tags.extend(given.iter().cloned());
        }
        entry.tags.extend(names.tags);
        entry.digests.extend(names.digests);
        entry.imported |= names.imported;
        entry.signatures = names.signatures;
        let entry = entry.clone();
        self.images.retain(|_, image| !image.tags.is_empty() || !image.digests.is_empty());
        entry
    }

    /// Removes a tag or digest reference, or all references if given an ID. An image without references is dropped.
    pub fn remove_reference(&mut self, reference: &str) {
        let Some(id) = self.find(reference).map(|record| record.id) else { return };
        let record = self.images.get_mut(&id).expect("found above");
        let by_id = reference == id.to_string() || reference == id.hex();
        if by_id {
            record.tags.clear();
            record.digests.clear();
        } else if let Ok(name) = normalize(reference) {
            record.tags.remove(&name);
            record.digests.remove(&name);
            // Pulling by tag also adds a digest reference, so it is removed with the last tag.
            if record.tags.is_empty() {
                record.digests.clear();
            }
        }

        if record.tags.is_empty() && record.digests.is_empty() {
            self.images.remove(&id);
        }
    }
}
