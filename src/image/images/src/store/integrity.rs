//! Detects damaged content before a container uses it.
//!
//! Each blob or directory is verified once per process, at its first use, and removed if it is damaged. Its image stays
//! in the index with its names, but counts as absent. So the kubelet pulls it, and the pull fetches only what is missing.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
};

use component_base::blocking;
use fs_utils::{mirror::is_damage, repairs};
use parking_lot::Mutex;

use super::{Names, Store, tree_checksum::TreeChecksum};
use crate::{ImageError, ImageRecord, blobs::Digest, compile::FileVersion, image_root};

const REPAIR: &str = "requested its image again";

/// The results of this process's checks.
#[derive(Debug, Default)]
pub struct Checks {
    verified: Mutex<HashSet<FileVersion>>,
    /// The paths whose damage is in the repair log.
    reported: Mutex<HashSet<PathBuf>>,
    /// Held during a check, so that replicas that start together read the content once. It precedes the index's lock.
    running: Mutex<()>,
}

impl Store {
    /// Like [`Self::status`], but returns `None` if content that a container would use is missing or damaged. The first
    /// call for an image blocks while it reads that content.
    pub fn intact(&self, reference: &str) -> Option<ImageRecord> {
        let record = self.status(reference)?;
        let Some(path) = self.first_damaged(&record) else { return Some(record) };

        // The image may have been removed meanwhile.
        if self.status(record.id.as_str()).is_some() && self.checks.reported.lock().insert(path.clone()) {
            repairs::record(&path, "it is missing", REPAIR);
        }
        None
    }

    /// Whether a blob is stored and intact.
    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.check(&self.blobs.path(digest), || self.blobs.is_intact(digest))
    }

    /// Whether a layer is unpacked and intact.
    pub(crate) fn has_layer(&self, chain: &Digest) -> bool {
        self.has_tree(&layer_tree(chain))
    }

    /// Whether one of an image's [`trees`] exists and is intact.
    pub(super) fn has_tree(&self, tree: &str) -> bool {
        let path = self.config.root.join(tree);
        let expected = || self.index.lock().checksums.get(tree).copied();
        let update = |checksum: Option<TreeChecksum>| {
            let changed = self.change(|index| match checksum {
                Some(checksum) => index.checksums.insert(tree.to_owned(), checksum),
                None => index.checksums.remove(tree),
            });
            if let Err(error) = changed {
                tracing::warn!(%error, tree, "failed to update the checksum of unpacked files");
            }
        };

        let is_intact = self.check(&path, || {
            let actual = TreeChecksum::of(&path)?;
            let Some(expected) = expected() else {
                // Earlier releases stored no checksums.
                update(Some(actual));
                return Ok(true);
            };
            Ok(expected.matches(actual))
        });

        // The tree gets a new checksum when it is unpacked again. The old one stays as long as the damaged tree does,
        // which would otherwise pass the next check.
        if !is_intact && !path.exists() && expected().is_some() {
            update(None);
        }
        is_intact
    }

    /// Adds an image to the index, with the checksums of the trees that were unpacked for it.
    pub(super) fn insert(&self, record: ImageRecord, names: Names) -> Result<ImageRecord, ImageError> {
        let mut checksums = Vec::new();
        let mut versions = Vec::new();
        for tree in trees(&record) {
            let path = self.config.root.join(&tree);
            let Some(version) = FileVersion::of(&path) else { continue };
            let has_checksum = self.index.lock().checksums.contains_key(&tree);
            if !(has_checksum && self.is_verified(&version))
                && let Ok(checksum) = blocking::in_place(|| TreeChecksum::of(&path))
            {
                checksums.push((tree, checksum));
                versions.push(version);
            }
        }

        let inserted = self.change(|index| {
            index.checksums.extend(checksums);
            index.insert(record, names)
        })?;

        let mut verified = self.checks.verified.lock();
        verified.retain(FileVersion::is_current);
        verified.extend(versions);
        Ok(inserted)
    }

    fn first_damaged(&self, record: &ImageRecord) -> Option<PathBuf> {
        let assets = record.assets.as_ref().map(|assets| &assets.layer);
        if let Some(blob) = assets.into_iter().chain(record.locked_app()).find(|blob| !self.has_blob(blob)) {
            return Some(self.blobs.path(blob));
        }

        // A binary can have tens of megabytes. While its machine code is intact, nothing reads more than its header.
        let is_usable = |binary: &Digest| {
            let has_header = matches!(image_root::read_format(&self.blobs.path(binary)), Ok(Some(_)));
            (has_header && self.code.contains(binary)) || self.has_blob(binary)
        };
        let entry_points = self.binaries(record.id.as_str(), record).unwrap_or_default();
        let mut binaries = entry_points.values().chain(record.modules.iter().flat_map(|modules| modules.values()));
        if let Some(binary) = binaries.find(|binary| !is_usable(binary)) {
            return Some(self.blobs.path(binary));
        }

        trees(record).into_iter().find(|tree| !self.has_tree(tree)).map(|tree| self.config.root.join(tree))
    }

    /// Returns whether `path` exists and is intact, and removes it if it is damaged. Content that cannot be read for
    /// another reason counts as intact, so that its user reports the error.
    fn check(&self, path: &Path, is_intact: impl FnOnce() -> io::Result<bool>) -> bool {
        let Some(version) = FileVersion::of(path) else { return false };
        if self.is_verified(&version) {
            return true;
        }

        blocking::in_place(|| {
            let _running = self.checks.running.lock();
            // The previous holder of the lock may have verified or removed it.
            let Some(version) = FileVersion::of(path) else { return false };
            if self.is_verified(&version) {
                return true;
            }

            let cause = match is_intact() {
                Ok(false) => "its checksum is wrong".to_owned(),
                Err(error) if is_damage(&error) => error.to_string(),
                Ok(true) | Err(_) => {
                    self.checks.verified.lock().insert(version);
                    return true;
                }
            };

            // A running container may still use it. Garbage collection deletes it later.
            self.checks.reported.lock().insert(path.to_owned());
            if let Err(error) = repairs::set_aside(path, cause, REPAIR) {
                tracing::error!(%error, path = %path.display(), "failed to remove damaged image content");
            }
            false
        })
    }

    fn is_verified(&self, version: &FileVersion) -> bool {
        self.checks.verified.lock().contains(version)
    }
}

/// Returns the directories of an image's unpacked files, relative to the store's root.
pub(super) fn trees(record: &ImageRecord) -> Vec<String> {
    let layers = record.linux.iter().flat_map(|linux| &linux.layers).map(|layer| layer_tree(&layer.chain));
    let files = record.has_files.then(|| format!("files/{}", record.id.hex()));
    let components = record.locked_app().map(|_| format!("components/{}", record.id.hex()));
    layers.chain(files).chain(components).collect()
}

fn layer_tree(chain: &Digest) -> String {
    format!("layers/{}", chain.hex())
}
