//! The file format of machine code, on disk and between a server and a node.
//!
//! ```text
//!   wasmtime's ELF image │ metadata as JSON │ its length, u32 │ CRC-32 of all that, u32
//! ```
//!
//! Numbers are little-endian. wasmtime ignores the trailer, so it maps the file as it is. The trailer detects corruption and a file
//! that is in the wrong place. It does not detect forgery, which file permissions and TLS prevent.
//!
//! The code of a split component's modules is in the directory `FILE.modules`, in files that are named by digest.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use bytes::Buf;
use oci::Digest;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::split::import_name;

pub(super) const MODULES_EXTENSION: &str = "modules";
const CHECKSUM_BYTES: u64 = size_of::<u32>() as u64;
const FOOTER_BYTES: usize = 2 * size_of::<u32>();
const METADATA_BYTES_MAX: u32 = 4096;
const BUFFER_BYTES: usize = 64 << 10;

/// The description of a file's code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub engine_key: String,
    /// The digest of the binary or shared module that was compiled.
    pub binary: Digest,
    pub split: Option<Split>,
}

impl Metadata {
    pub fn modules(&self) -> &[Digest] {
        self.split.as_ref().map_or(&[], |split| &split.modules)
    }
}

/// The modules that a split component imports, and its memories, which wasmtime does not count for such a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Split {
    pub(super) modules: Vec<Digest>,
    /// The number of linear memories of an instance.
    pub memories: u32,
    /// The initial size of the largest one, in Wasm pages.
    pub initial_pages: u64,
}

impl Split {
    /// Reads the description from the code of a component. Returns `None` if the component is whole.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no trailer.
    pub fn read(code: &Path) -> io::Result<Option<Self>> {
        Ok(read_trailer(&File::open(code)?)?.0.split)
    }

    /// Returns the import name and the code of each module, for the component at `code`.
    pub fn modules(&self, code: &Path) -> impl Iterator<Item = (String, PathBuf)> {
        self.modules.iter().map(move |module| (import_name(module), module_path(code, module)))
    }
}

pub(crate) fn modules_dir(code: &Path) -> PathBuf {
    code.with_extension(MODULES_EXTENSION)
}

pub(super) fn module_path(code: &Path, module: &Digest) -> PathBuf {
    modules_dir(code).join(module.hex())
}

/// Creates a file that only this user can access.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Writes an empty file and syncs it.
pub(super) fn write(mut file: File, code: &[u8], metadata: &Metadata) -> io::Result<()> {
    let mut trailer = serde_json::to_vec(metadata)?;
    trailer.extend((trailer.len() as u32).to_le_bytes());
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(code);
    checksum.update(&trailer);
    trailer.extend(checksum.finalize().to_le_bytes());

    file.write_all(code)?;
    file.write_all(&trailer)?;
    file.sync_all()
}

/// Opens a file if it is intact, holds the code of `binary` for this engine, and only this user can have written it. This reads all
/// of it.
pub(super) fn open_verified(path: &Path, engine_key: &str, binary: &Digest) -> Option<(File, Metadata)> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    let data = file.metadata().ok()?;
    if !data.is_file() || data.uid() != rustix::process::geteuid().as_raw() || data.mode() & 0o022 != 0 {
        return None;
    }

    let (metadata, expected) = read_trailer(&file).ok()?;
    if metadata.engine_key != engine_key || metadata.binary != *binary {
        return None;
    }
    let actual = checksum((&file).take(data.len().saturating_sub(CHECKSUM_BYTES))).ok()?;
    (actual == expected && file.rewind().is_ok()).then_some((file, metadata))
}

/// Returns the metadata and the stated checksum.
fn read_trailer(file: &File) -> io::Result<(Metadata, u32)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "the machine code has no valid trailer");
    let footer_offset = file.metadata()?.len().checked_sub(FOOTER_BYTES as u64).ok_or_else(invalid)?;
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, footer_offset)?;

    let mut fields = &footer[..];
    let length = fields.get_u32_le();
    let offset =
        footer_offset.checked_sub(length.into()).filter(|_| length <= METADATA_BYTES_MAX).ok_or_else(invalid)?;
    let mut json = vec![0; length as usize];
    file.read_exact_at(&mut json, offset)?;
    Ok((serde_json::from_slice(&json)?, fields.get_u32_le()))
}

/// Returns the CRC-32 of `content`.
pub(crate) fn checksum(mut content: impl Read) -> io::Result<u32> {
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(hasher.finalize()),
            count => hasher.update(&buffer[..count]),
        }
    }
}
