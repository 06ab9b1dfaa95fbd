//! Builds the root directory of each component of a Spin application.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use fs_utils::ignore_not_found;
use oci::{Algorithm, Digest};
use spin_app::{Component, FileMount, Source};

use super::{ContentError, SpinError};
use crate::{
    blobs::{Blobs, Scratch},
    files::{FILES_BYTES_MAX, FILES_COUNT_MAX, open_maybe_compressed, strip_root},
    tar_reader::entries::{Entries, Kind},
};

/// Writes files into root directories, within the size limits of one image.
#[derive(Debug, Default)]
pub struct RootWriter {
    count: usize,
    bytes: u64,
}

impl RootWriter {
    /// Hard-links the regular file `source` to `path` below `root`.
    pub fn link(&mut self, root: &Path, path: &Path, source: &Path) -> Result<(), ContentError> {
        let failed = ContentError::io("create file", path);
        let destination = self.prepare(root, path, fs::metadata(source).map_err(failed)?.len())?;
        // A file can have only so many links.
        fs::hard_link(source, &destination).or_else(|_| fs::copy(source, &destination).map(drop)).map_err(failed)
    }

    fn write(&mut self, root: &Path, path: &Path, content: &[u8]) -> Result<(), ContentError> {
        let destination = self.prepare(root, path, content.len() as u64)?;
        fs::write(destination, content).map_err(ContentError::io("create file", path))
    }

    /// Returns the host path for a new file.
    fn prepare(&mut self, root: &Path, path: &Path, bytes: u64) -> Result<PathBuf, ContentError> {
        self.count(bytes)?;
        let below = strip_root(path).filter(|below| below.file_name().is_some());
        let destination = root.join(below.ok_or_else(|| ContentError::GuestPath(path.to_owned()))?);

        // An earlier file at this path is a link to shared content, so it must not be overwritten in place.
        ignore_not_found(fs::remove_file(&destination))
            .and_then(|()| fs::create_dir_all(destination.parent().unwrap_or(root)))
            .map_err(ContentError::io("create file", path))?;
        Ok(destination)
    }

    fn count(&mut self, bytes: u64) -> Result<(), ContentError> {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        if self.count > FILES_COUNT_MAX || self.bytes > FILES_BYTES_MAX {
            return Err(ContentError::TooLarge);
        }
        Ok(())
    }
}

/// The content that a locked application can refer to: the image's layers and the members of its bundles.
#[derive(Debug)]
pub struct LayerContent<'a> {
    layers: &'a [Digest],
    paths: BTreeMap<String, PathBuf>,
}

impl<'a> LayerContent<'a> {
    /// Indexes `layers`, and extracts those that are `bundles` into `scratch`.
    pub fn new(blobs: &Blobs, layers: &'a [Digest], bundles: &[Digest], scratch: &Scratch) -> Result<Self, SpinError> {
        let mut paths: BTreeMap<_, _> = layers.iter().map(|layer| (layer.to_string(), blobs.path(layer))).collect();
        let mut limits = RootWriter::default();
        for bundle in bundles {
            extract_bundle(&blobs.path(bundle), scratch, &mut limits, &mut paths)
                .map_err(|source| SpinError::Read { subject: format!("bundle layer {bundle}"), source })?;
        }
        Ok(Self { layers, paths })
    }

    /// Returns the layer that is a Wasm binary.
    pub fn source(&self, source: &Source) -> Result<Digest, ContentError> {
        let layer = self.layers.iter().find(|layer| layer.to_string() == source.location()).cloned();
        layer.ok_or_else(|| ContentError::SourceLayerMissing(source.location().to_owned()))
    }

    /// Writes the component's files below `root`. Without files, `root` is not created.
    pub fn write_files(&self, component: &Component, root: &Path, writer: &mut RootWriter) -> Result<(), SpinError> {
        let write = |file: &FileMount| match file {
            FileMount::Inline { path, content } => writer.write(root, Path::new(path), content),
            FileMount::Blob { path, digest } => match self.paths.get(digest) {
                Some(source) => writer.link(root, Path::new(path), source),
                None => Err(ContentError::FileLayerMissing { path: path.clone(), digest: digest.clone() }),
            },
            FileMount::Pattern(path) | FileMount::Placement { source: path, .. } => {
                Err(ContentError::NoDigest(path.clone()))
            }
        };
        component.files.iter().try_for_each(write).map_err(SpinError::content(component))
    }
}

/// Extracts a bundle's regular files. Their paths in the archive are unused: the application names them by digest.
fn extract_bundle(
    bundle: &Path,
    scratch: &Scratch,
    limits: &mut RootWriter,
    paths: &mut BTreeMap<String, PathBuf>,
) -> io::Result<()> {
    let mut entries = Entries::new(BufReader::new(open_maybe_compressed(bundle)?.take(FILES_BYTES_MAX)));
    while let Some(entry) = entries.next_entry()? {
        limits.count(entry.size).map_err(io::Error::other)?;
        if entry.kind != Kind::File {
            continue;
        }

        scratch.check_space(entry.size)?;
        let path = scratch.path().join(limits.count.to_string());
        io::copy(&mut entries, &mut File::create_new(&path)?)?;
        paths.insert(Algorithm::Sha256.digest_file(&path)?.to_string(), path);
    }
    Ok(())
}
