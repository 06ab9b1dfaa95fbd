//! Detects damaged content before a container uses it.
//!
//! Each blob or directory is verified once per process, at its first use. An image with damaged content stays in the
//! index with its names. The kubelet pulls it again, and the pull fetches only what is damaged or missing.
//!
//! Damaged files and static assets stay until a pull replaces them, because they may be the only copy and the app may
//! not need the damaged part. A damaged binary is removed at once, since its code would be cached under its digest.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::{Path, PathBuf},
};

use component_base::blocking;
use fs_utils::{mirror::is_damage, repairs};
use oci::Digest;
use parking_lot::Mutex;

use super::{Names, Store, tree_checksum::TreeChecksum};
use crate::{ImageError, ImageRecord, compile::FileVersion, image_root};

const REPAIR: &str = "requested its image again";

/// The results of this process's checks.
#[derive(Debug, Default)]
pub struct Checks {
    verified: Mutex<HashSet<FileVersion>>,
    /// The cause of each damage that was found.
    damaged: Mutex<HashMap<FileVersion, String>>,
    /// The paths whose damage is in the repair log.
    reported: Mutex<HashSet<PathBuf>>,
    /// Held during a check, so that replicas that start together read the content once. It precedes the index's lock.
    running: Mutex<()>,
}

/// The state of a blob or a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Condition {
    Intact,
    Damaged(String),
    Missing,
}

/// An image from which a container can start.
#[derive(Debug, Clone, PartialEq)]
pub struct UsableImage {
    /// Its entry in the index.
    pub record: ImageRecord,
    /// The path of damaged content and the cause, if the image should be fetched again.
    pub damage: Option<String>,
}

impl Store {
    /// Like [`Self::status`], but checks the content that a container would use, and returns `None` if some is missing.
    /// On a node that verifies signatures, damaged content counts as missing. The first call for an image blocks while it
    /// reads that content.
    pub fn usable(&self, reference: &str) -> Option<UsableImage> {
        let record = self.status(reference)?;
        let mut damage = None;
        for (path, condition) in self.conditions(&record) {
            match condition {
                Condition::Intact => {}
                Condition::Damaged(cause) => {
                    self.report(&path, &cause);
                    damage = Some(format!("{}: {cause}", path.display()));
                }
                Condition::Missing => {
                    // The image may have been removed meanwhile.
                    self.status(&record.id.to_string())?;
                    self.report(&path, "it is missing");
                    return None;
                }
            }
        }

        (damage.is_none() || self.config.signature_keys.is_none()).then_some(UsableImage { record, damage })
    }

    /// Whether a blob is stored and intact. A damaged one is removed.
    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.remove_unless_intact(&self.blobs.path(digest), self.blob_condition(digest))
    }

    /// Whether a layer is unpacked and intact.
    pub(crate) fn has_layer(&self, chain: &Digest) -> bool {
        self.tree_condition(&layer_tree(chain)) == Condition::Intact
    }

    /// Removes a layer if it is damaged, so that its replacement can be committed.
    pub(super) fn remove_damaged_layer(&self, chain: &Digest) {
        self.has_tree(&layer_tree(chain));
    }

    /// Whether one of an image's [`trees`] exists and is intact. A damaged one is removed.
    pub(super) fn has_tree(&self, tree: &str) -> bool {
        let path = self.config.root.join(tree);
        let is_intact = self.remove_unless_intact(&path, self.tree_condition(tree));

        // The tree gets a new checksum when it is unpacked again. The old one stays as long as the damaged tree does,
        // which would otherwise pass the next check.
        if !is_intact && !path.exists() && self.index.lock().checksums.contains_key(tree) {
            self.set_checksum(tree, None);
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

    /// Checks all content that a container would use.
    fn conditions(&self, record: &ImageRecord) -> Vec<(PathBuf, Condition)> {
        // A binary can have tens of megabytes. While its machine code is intact, nothing reads more than its header.
        let is_usable = |binary: &Digest| {
            let has_header = matches!(image_root::read_format(&self.blobs.path(binary)), Ok(Some(_)));
            (has_header && self.code.contains(binary)) || self.has_blob(binary)
        };
        let unusable_binary = || {
            let entry_points = self.binaries(&record.id.to_string(), record).unwrap_or_default();
            let modules = record.modules.iter().flat_map(|modules| modules.values());
            entry_points.values().chain(modules).find(|binary| !is_usable(binary)).cloned()
        };
        if let Some(blob) = record.locked_app().filter(|app| !self.has_blob(app)).cloned().or_else(unusable_binary) {
            return vec![(self.blobs.path(&blob), Condition::Missing)];
        }

        let assets =
            record.assets.iter().map(|assets| (self.blobs.path(&assets.layer), self.blob_condition(&assets.layer)));
        let trees = trees(record).into_iter().map(|tree| (self.config.root.join(&tree), self.tree_condition(&tree)));
        assets.chain(trees).collect()
    }

    fn blob_condition(&self, digest: &Digest) -> Condition {
        self.check(&self.blobs.path(digest), || self.blobs.is_intact(digest))
    }

    fn tree_condition(&self, tree: &str) -> Condition {
        let path = self.config.root.join(tree);
        self.check(&path, || {
            let actual = TreeChecksum::of(&path)?;
            let expected = self.index.lock().checksums.get(tree).copied();
            let Some(expected) = expected else {
                // Earlier releases stored no checksums.
                self.set_checksum(tree, Some(actual));
                return Ok(true);
            };
            Ok(expected.matches(actual))
        })
    }

    fn set_checksum(&self, tree: &str, checksum: Option<TreeChecksum>) {
        let changed = self.change(|index| match checksum {
            Some(checksum) => index.checksums.insert(tree.to_owned(), checksum),
            None => index.checksums.remove(tree),
        });
        if let Err(error) = changed {
            tracing::warn!(%error, tree, "failed to update the checksum of unpacked files");
        }
    }

    /// Content that cannot be read for a reason other than damage counts as intact, so that its user reports the error.
    fn check(&self, path: &Path, is_intact: impl FnOnce() -> io::Result<bool>) -> Condition {
        let Some(version) = FileVersion::of(path) else { return Condition::Missing };
        if self.is_verified(&version) {
            return Condition::Intact;
        }

        blocking::in_place(|| {
            let _running = self.checks.running.lock();
            // The previous holder of the lock may have checked or removed it.
            let Some(version) = FileVersion::of(path) else { return Condition::Missing };
            if self.is_verified(&version) {
                return Condition::Intact;
            }
            if let Some(cause) = self.checks.damaged.lock().get(&version) {
                return Condition::Damaged(cause.clone());
            }

            let cause = match is_intact() {
                Ok(false) => "its checksum is wrong".to_owned(),
                Err(error) if is_damage(&error) => error.to_string(),
                Ok(true) | Err(_) => {
                    self.checks.verified.lock().insert(version);
                    return Condition::Intact;
                }
            };
            self.checks.damaged.lock().insert(version, cause.clone());
            Condition::Damaged(cause)
        })
    }

    /// Returns whether the content is intact.
    fn remove_unless_intact(&self, path: &Path, condition: Condition) -> bool {
        let Condition::Damaged(cause) = condition else { return condition == Condition::Intact };

        // A concurrent pull may have replaced it already.
        let _running = self.checks.running.lock();
        if FileVersion::of(path).is_some_and(|version| self.checks.damaged.lock().remove(&version).is_some()) {
            // A running container may still use it. Garbage collection deletes it later.
            self.checks.reported.lock().insert(path.to_owned());
            if let Err(error) = repairs::set_aside(path, cause, REPAIR) {
                tracing::error!(%error, path = %path.display(), "failed to remove damaged image content");
            }
        }
        false
    }

    /// Adds a damage to the repair log, once.
    fn report(&self, path: &Path, cause: &str) {
        if self.checks.reported.lock().insert(path.to_owned()) {
            repairs::record(path, cause, REPAIR);
        }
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
