//! The copy on disk of a blob that is being downloaded, from which a later attempt resumes.
//!
//! It is never synced, and is deleted when its pull ends. Its content is not trusted: the consumer verifies the whole blob.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read, Write},
    path::Path,
};

use bytes::Bytes;
use fs_utils::{
    disk_budget::{BudgetedFile, DiskBudget, Writer},
    filesystem::Space,
};
use oci::Descriptor;

const CHUNK_BYTES: usize = 128 << 10;
/// A blob gets no copy unless this multiple of its size is free, so that the copy does not displace the unpacked content.
const SPACE_FACTOR: u64 = 4;

pub(super) struct Spool(BudgetedFile);

impl Spool {
    /// Opens or creates the copy of `blob` in `dir`. Fails if it is in use, as for a layer that an image has twice.
    pub fn open(dir: &Path, blob: &Descriptor, budget: DiskBudget) -> io::Result<Self> {
        let path = dir.join(blob.digest.hex());
        fs::create_dir_all(dir)?;
        if !path.exists() {
            budget.check(Writer::Image, Space::of(dir)?, blob.size.saturating_mul(SPACE_FACTOR))?;
        }

        let file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
        file.try_lock()?;
        Ok(Self(BudgetedFile::new(file, budget, Writer::Image)))
    }

    /// Returns the next chunk that an earlier attempt has received. Only after the last one may others be appended.
    pub fn replay(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = Vec::new();
        (&self.0.file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }

    pub fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0.write_all(chunk)
    }
}
