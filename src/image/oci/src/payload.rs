//! A whole image, in memory or in files, in the form that a registry accepts.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Read, Seek, SeekFrom},
    ops::Range,
    path::PathBuf,
};

use bytes::Bytes;

use crate::{Digest, Document, Error};

/// An image that is ready to be pushed.
#[derive(Debug)]
pub struct Payload {
    /// The configs and layers.
    pub blobs: BTreeMap<Digest, Content>,
    /// The manifests that the root refers to, each after its own entries.
    pub entries: Vec<Document>,
    /// The manifest or index whose digest identifies the image.
    pub root: Document,
    /// The manifests with the image's cosign signatures, each with the tag or digest under which clients find it.
    pub signatures: Vec<(String, Document)>,
}

/// The content of a blob.
#[derive(Debug, Clone)]
pub enum Content {
    /// The bytes themselves.
    Memory(Bytes),
    /// A file, which the registry verifies.
    File(PathBuf),
}

impl Payload {
    /// Returns an image without signatures.
    pub fn new(root: Document, entries: Vec<Document>, blobs: BTreeMap<Digest, Content>) -> Self {
        Self { blobs, entries, root, signatures: Vec::new() }
    }

    /// Iterates over the entries, and then the root.
    pub fn manifests(&self) -> impl Iterator<Item = &Document> {
        self.entries.iter().chain([&self.root])
    }
}

impl Content {
    pub(crate) fn size(&self) -> Result<u64, Error> {
        match self {
            Self::Memory(content) => Ok(content.len() as u64),
            Self::File(path) => Ok(path.metadata().map_err(Error::file(path))?.len()),
        }
    }

    /// Reads a range that lies within the content.
    pub(crate) fn read(&self, range: Range<u64>) -> Result<Bytes, Error> {
        match self {
            Self::Memory(content) => Ok(content.slice(range.start as usize..range.end as usize)),
            Self::File(path) => {
                let mut chunk = vec![0; (range.end - range.start) as usize];
                let mut file = File::open(path).map_err(Error::file(path))?;
                file.seek(SeekFrom::Start(range.start)).map_err(Error::file(path))?;
                file.read_exact(&mut chunk).map_err(Error::file(path))?;
                Ok(chunk.into())
            }
        }
    }
}
