//! Reads an OCI layout or Docker archive and copies its blobs into the store.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use oci::{
    Algorithm, Descriptor, Digest, Manifest,
    media_type::{DOCKER_CONFIG, DOCKER_LAYER, OCI_MANIFEST},
};
use serde::Deserialize;

use super::{
    ArchiveError,
    selection::IMAGE_NAME,
    signatures::{Attachment, take_attachments},
};
use crate::{
    ImageError,
    blobs::Blobs,
    files::{LAYER_BYTES_MAX, open_maybe_compressed},
    tar_reader::{
        entries::{Entries, Kind},
        path::{from_bytes, sanitize_path},
    },
};

const INDEX_BYTES_MAX: u64 = 4 << 20;
const FILES_MAX: usize = 100_000;

/// An image in a Docker archive's `manifest.json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Vec<String>,
}

/// The images of an archive, and their signatures.
#[derive(Debug)]
pub struct Listing {
    pub entries: Vec<Descriptor>,
    pub attachments: Vec<Attachment>,
}

/// The indexes and files of an OCI layout or Docker archive.
#[derive(Debug, Default)]
pub struct Contents {
    /// `index.json` of an OCI layout.
    index: Option<Vec<u8>>,
    /// `manifest.json` of a Docker archive.
    docker: Option<Vec<u8>>,
    files: BTreeMap<PathBuf, Digest>,
    /// Link targets by link path. Docker stores a shared layer once and links to it.
    links: BTreeMap<PathBuf, PathBuf>,
}

impl Contents {
    /// Copies every blob of the directory or archive at `path` into `blobs`, and lists its images. Blobs
    /// named by digest are verified. `retain` is called with each digest, to protect the blob from garbage collection.
    ///
    /// # Errors
    /// Fails if `path` cannot be read, has no image, or a blob does not match its digest.
    pub fn read(path: &Path, blobs: &Blobs, retain: &mut dyn FnMut(&Digest)) -> Result<Listing, ImageError> {
        let mut contents = Self::default();
        if path.is_dir() {
            contents.read_layout_dir(path, blobs, retain)?;
        } else {
            contents.read_archive(path, blobs, retain)?;
        }

        let invalid = |name, source| ImageError::archive(path)(ArchiveError::Index { name, source });
        let mut entries = Vec::new();
        let mut attachments = Vec::new();
        if let Some(index) = &contents.index {
            let index: Manifest = serde_json::from_slice(index).map_err(|error| invalid("index.json", error))?;
            entries = index.manifests;
            attachments = take_attachments(&mut entries, contents.files.values(), blobs);
        } else if let Some(images) = &contents.docker {
            let images: Vec<DockerImage> =
                serde_json::from_slice(images).map_err(|error| invalid("manifest.json", error))?;
            for image in images {
                entries.extend(contents.convert_docker_image(path, image, blobs, retain)?);
            }
        }

        if entries.is_empty() {
            return Err(ImageError::archive(path)(ArchiveError::Empty));
        }
        Ok(Listing { entries, attachments })
    }

    /// Stores the OCI manifest that an image of a Docker archive lacks. Returns an index entry for each of its names, or
    /// one without a name.
    fn convert_docker_image(
        &self,
        source: &Path,
        image: DockerImage,
        blobs: &Blobs,
        retain: &mut dyn FnMut(&Digest),
    ) -> Result<Vec<Descriptor>, ImageError> {
        let describe = |media_type: &str, path: &str| match self.find(path) {
            Some(digest) => descriptor(blobs, media_type, digest),
            None => Err(ImageError::archive(source)(ArchiveError::MissingFile(path.to_owned()))),
        };
        let manifest = Manifest {
            schema_version: 2,
            media_type: Some(OCI_MANIFEST.to_owned()),
            config: Some(describe(DOCKER_CONFIG, &image.config)?),
            layers: image.layers.iter().map(|layer| describe(DOCKER_LAYER, layer)).collect::<Result<_, _>>()?,
            ..Manifest::default()
        };
        let bytes = serde_json::to_vec(&manifest).expect("serialization is infallible");
        retain(&Digest::of(&bytes));
        let entry = descriptor(blobs, OCI_MANIFEST, &blobs.put(&bytes)?)?;

        let named = |name| Descriptor { annotations: [(IMAGE_NAME.to_owned(), name)].into(), ..entry.clone() };
        let entries: Vec<Descriptor> = image.repo_tags.into_iter().flatten().map(named).collect();
        Ok(if entries.is_empty() { vec![entry] } else { entries })
    }

    /// Returns the digest of the file at `path` in a Docker archive.
    fn find(&self, path: &str) -> Option<&Digest> {
        let path = sanitize_path(path.as_bytes()).ok()?;
        self.files.get(&path).or_else(|| self.files.get(self.links.get(&path)?))
    }

    fn read_layout_dir(
        &mut self,
        dir: &Path,
        blobs: &Blobs,
        retain: &mut dyn FnMut(&Digest),
    ) -> Result<(), ImageError> {
        for name in ["index.json", "manifest.json"] {
            match File::open(dir.join(name)) {
                Ok(mut file) => self.add_file(dir, Path::new(name), &mut file, blobs, retain)?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(ImageError::io("open", dir.join(name))(error)),
            }
        }

        let blob_dir = dir.join("blobs/sha256");
        for blob in fs::read_dir(&blob_dir).into_iter().flatten() {
            let path = blob.map_err(ImageError::io("read", &blob_dir))?.path();
            let mut file = File::open(&path).map_err(ImageError::io("open", &path))?;
            let name = path.strip_prefix(dir).expect("the entry is in this directory");
            self.add_file(dir, name, &mut file, blobs, retain)?;
        }
        Ok(())
    }

    fn read_archive(&mut self, file: &Path, blobs: &Blobs, retain: &mut dyn FnMut(&Digest)) -> Result<(), ImageError> {
        let invalid = |error| ImageError::archive(file)(ArchiveError::NotAnArchive(error));

        let source = open_maybe_compressed(file).map_err(ImageError::io("open", file))?;
        let mut entries = Entries::new(BufReader::with_capacity(128 << 10, source));
        while let Some(entry) = entries.next_entry().map_err(invalid)? {
            let path = sanitize_path(&entry.path).map_err(invalid)?;
            match entry.kind {
                Kind::File => self.add_file(file, &path, &mut entries, blobs, retain)?,
                Kind::Symlink | Kind::HardLink => {
                    // A symlink target is relative to the link, a hard link target to the archive root.
                    let base = if entry.kind == Kind::Symlink { path.parent() } else { None };
                    let target = base.unwrap_or(Path::new("")).join(from_bytes(&entry.link));
                    self.links.insert(path, sanitize_path(target.as_os_str().as_encoded_bytes()).map_err(invalid)?);
                }
                _other => {}
            }

            if self.files.len() + self.links.len() > FILES_MAX {
                return Err(invalid(io::Error::other(format!("it has more than {FILES_MAX} files"))));
            }
        }

        Ok(())
    }

    fn add_file(
        &mut self,
        source: &Path,
        path: &Path,
        content: &mut dyn Read,
        blobs: &Blobs,
        retain: &mut dyn FnMut(&Digest),
    ) -> Result<(), ImageError> {
        let index = match path.to_str() {
            Some("index.json") => &mut self.index,
            Some("manifest.json") => &mut self.docker,
            _blob => return self.add_blob(source, path, content, blobs, retain),
        };
        let mut text = Vec::new();
        content.take(INDEX_BYTES_MAX).read_to_end(&mut text).map_err(ImageError::io("read", source))?;
        *index = Some(text);
        Ok(())
    }

    fn add_blob(
        &mut self,
        source: &Path,
        path: &Path,
        content: &mut dyn Read,
        blobs: &Blobs,
        retain: &mut dyn FnMut(&Digest),
    ) -> Result<(), ImageError> {
        let expected = match path.strip_prefix("blobs/sha256") {
            Ok(hex) => Some(Algorithm::Sha256.parse_hex(&hex.to_string_lossy())?),
            Err(_) if path.extension().is_some_and(|end| end == "tar" || end == "json") => None,
            Err(_) => return Ok(()),
        };
        if let Some(expected) = &expected {
            retain(expected);
        }

        let digest = match expected {
            Some(known) if blobs.is_intact(&known).unwrap_or(false) => known,
            expected => blobs.put_from(content, expected.as_ref(), LAYER_BYTES_MAX).map_err(|error| match error {
                ImageError::WrongDigest { expected, actual, .. } => {
                    ImageError::WrongDigest { subject: format!("a blob of {}", source.display()), expected, actual }
                }
                other => other,
            })?,
        };
        retain(&digest);
        self.files.insert(path.to_owned(), digest);
        Ok(())
    }
}

/// Describes a stored blob.
pub fn descriptor(blobs: &Blobs, media_type: &str, digest: &Digest) -> Result<Descriptor, ImageError> {
    let path = blobs.path(digest);
    let size = fs::metadata(&path).map_err(ImageError::io("read", &path))?.len();
    Ok(Descriptor::new(media_type, *digest, size))
}
