//! The content of a push, in memory or in files.

use std::{
    fs::File,
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use images::{
    ExtractedArchive, ExtractedImage,
    blobs::Digest,
    package::{self, Artifact},
};
use tempfile::TempDir;

use crate::{CliError, platform::FileExt};

/// An image that is ready to be pushed.
pub struct Payload {
    pub(super) blobs: Vec<Blob>,
    /// The manifests that the root refers to, each after its own entries.
    pub(super) entries: Vec<Manifest>,
    pub(super) root: Manifest,
    /// The manifests with the image's cosign signatures, each with its tag or digest.
    pub(super) signatures: Vec<(String, Manifest)>,
}

/// A file with one or more images. It must outlive its payloads.
pub enum ImageFile {
    Artifact(Box<Artifact>),
    Archive { archive: ExtractedArchive, _dir: TempDir },
}

pub struct Manifest {
    pub media_type: String,
    pub content: Bytes,
}

/// A config or a layer.
pub struct Blob {
    pub(super) digest: Digest,
    pub(super) size: u64,
    content: Content,
}

enum Content {
    Memory(Bytes),
    File(PathBuf),
}

impl From<&Artifact> for Payload {
    fn from(artifact: &Artifact) -> Self {
        let blob = |package::Blob { digest, content, .. }: &package::Blob| Blob {
            digest: digest.clone(),
            size: content.len() as u64,
            content: Content::Memory(content.clone()),
        };
        let package::Blob { media_type, content, .. } = &artifact.manifest;
        let root = Manifest { media_type: (*media_type).to_owned(), content: content.clone() };
        Self { blobs: artifact.blobs().map(blob).collect(), entries: Vec::new(), root, signatures: Vec::new() }
    }
}

impl ImageFile {
    /// Packages a Wasm binary or Spin application, or extracts an archive.
    pub fn open(file: &Path) -> Result<Self, CliError> {
        if package::spin_manifest(file).is_some()
            || file.ends_with(package::Contents::FILE_NAME)
            || is_wasm(file).map_err(CliError::file(file))?
        {
            return Ok(Self::Artifact(Box::new(Artifact::from_path(file)?)));
        }

        let dir = tempfile::tempdir().map_err(CliError::file(&std::env::temp_dir()))?;
        Ok(Self::Archive { archive: ExtractedArchive::open(file, dir.path())?, _dir: dir })
    }

    /// Returns the image to push as `name`, which selects among an archive's images.
    pub fn payload(&self, name: &str) -> Result<Payload, CliError> {
        match self {
            Self::Artifact(artifact) => Ok(Payload::from(&**artifact)),
            Self::Archive { archive, .. } => Payload::of_image(&archive.image(name)?),
        }
    }
}

impl Payload {
    /// Returns the payload of an image whose blobs are files.
    pub fn of_image(image: &ExtractedImage) -> Result<Self, CliError> {
        let mut blobs = Vec::new();
        for (digest, path) in &image.blobs {
            blobs.push(Blob::of_file(digest.as_str(), path.clone())?);
        }

        let manifest = |(media_type, content): &(String, Vec<u8>)| Manifest {
            media_type: media_type.clone(),
            content: content.clone().into(),
        };
        let mut entries: Vec<Manifest> = image.manifests.iter().map(manifest).collect();
        let root = entries.pop().expect("an extracted image has a manifest");
        let signatures = image.signatures.iter().map(|it| (it.reference.clone(), manifest(&it.manifest))).collect();
        Ok(Self { blobs, entries, root, signatures })
    }

    /// The digest that identifies the image.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.root.content)
    }
}

impl Blob {
    /// Returns the blob with this content.
    pub fn in_memory(content: Bytes) -> Self {
        Self { digest: Digest::of(&content), size: content.len() as u64, content: Content::Memory(content) }
    }

    /// Returns the blob in a file, whose digest the registry verifies.
    pub fn of_file(digest: &str, path: PathBuf) -> Result<Self, CliError> {
        let size = path.metadata().map_err(CliError::file(&path))?.len();
        Ok(Self { digest: Digest::parse(digest)?, size, content: Content::File(path) })
    }

    /// Reads a range that lies within the blob.
    pub fn read(&self, range: Range<u64>) -> Result<Bytes, CliError> {
        match &self.content {
            Content::Memory(content) => Ok(content.slice(range.start as usize..range.end as usize)),
            Content::File(path) => {
                let mut chunk = vec![0; (range.end - range.start) as usize];
                let read = File::open(path).and_then(|file| file.read_exact_at(&mut chunk, range.start));
                read.map(|()| chunk.into()).map_err(CliError::file(path))
            }
        }
    }
}

fn is_wasm(file: &Path) -> io::Result<bool> {
    let mut magic = Vec::new();
    if !file.is_dir() {
        File::open(file)?.take(4).read_to_end(&mut magic)?;
    }
    Ok(magic == b"\0asm")
}
