//! The snapshot format: the whole keyspace as a byte stream, sent to a peer that is too far behind to catch up from the
//! log.
//!
//! Taking a snapshot is free, since it only pins a RocksDB snapshot. The stream is produced on demand. The receiver
//! switches to it only after it has arrived completely and its checksum matches; see [`install`](super::install).
//!
//! ```text
//! "CORACLE-IMAGE-1\n"  meta: length, bytes     records: family, key length, value length, key, value
//! end: 0xff, number of records                 SHA-256 of everything before
//! ```

use std::io::{self, Read, Write};

use rocksdb::{DB, ReadOptions, SnapshotWithThreadMode};
use sha2::{Digest, Sha256};

use super::{Keyspace, checksums::SnapshotVerifier, layout::Families};
use crate::{Database, StoreError};

const MAGIC: &[u8; 16] = b"CORACLE-IMAGE-1\n";
const END: u8 = 0xff;
/// The number of column families in a keyspace.
pub(super) const FAMILIES: usize = 4;
/// Maximum length of a key, value or metadata block, so that a corrupt length cannot cause a huge allocation.
const MAX_BLOCK_BYTES: usize = 64 << 20;

/// An error writing or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot is corrupt.
    #[error("corrupt snapshot: {0}")]
    Corrupt(&'static str),
    /// Reading or writing the stream failed.
    #[error("failed to transfer snapshot")]
    Transfer(#[from] io::Error),
    /// The database failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A point-in-time snapshot of the keyspace, with opaque metadata from the caller.
pub struct PinnedSnapshot {
    // Must be dropped first: it borrows the database that the next field keeps open.
    snapshot: SnapshotWithThreadMode<'static, DB>,
    database: Database,
    families: &'static Families,
    revision: u64,
    meta: Vec<u8>,
}

impl std::fmt::Debug for PinnedSnapshot {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PinnedSnapshot").field("database", &self.database).finish_non_exhaustive()
    }
}

impl PinnedSnapshot {
    fn new(database: &Database, families: &'static Families, revision: u64, meta: Vec<u8>) -> Self {
        let snapshot = database.raw().snapshot();
        // SAFETY: the snapshot borrows the `DB` inside the `Arc` that `database` holds. A clone of that `Arc` is kept in
        // the same struct and is dropped after the snapshot (fields drop in order), so the `DB` outlives the borrow and
        // does not move. The `'static` lifetime never escapes: the field is private and only borrowed through `&self`.
        let snapshot = unsafe {
            std::mem::transmute::<SnapshotWithThreadMode<'_, DB>, SnapshotWithThreadMode<'static, DB>>(snapshot)
        };
        Self { snapshot, database: database.clone(), families, revision, meta }
    }

    /// Returns the revision of the keyspace in the snapshot.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Serializes the snapshot to `to`.
    ///
    /// # Errors
    /// Fails if the database cannot be read or the writer fails.
    pub fn write_to(&self, to: impl Write) -> Result<(), SnapshotError> {
        let mut out = HashingStream { inner: to, hasher: Sha256::new() };
        out.write_all(MAGIC)?;
        out.write_block(&self.meta)?;

        let mut count = 0_u64;
        for (number, name) in (0_u8..).zip(self.families.all()) {
            let mut options = ReadOptions::default();
            // A one-off scan must not evict hot blocks from the cache.
            options.fill_cache(false);
            let mut cursor = self.snapshot.raw_iterator_cf_opt(self.database.family(name), options);
            cursor.seek_to_first();

            while let Some((key, value)) = cursor.item() {
                out.write_all(&[number])?;
                out.write_block(key)?;
                out.write_block(value)?;
                count += 1;
                cursor.next();
            }

            cursor.status().map_err(|error| self.database.map_error(&error))?;
        }

        out.write_all(&[END])?;
        out.write_all(&count.to_be_bytes())?;
        let checksum = out.hasher.finalize();
        out.inner.write_all(&checksum)?;
        out.inner.flush()?;
        Ok(())
    }
}

/// Wraps a reader or writer and hashes the bytes that pass through.
struct HashingStream<T> {
    inner: T,
    hasher: Sha256,
}

impl<T: Write> Write for HashingStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Write> HashingStream<T> {
    fn write_block(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write_all(&length.to_be_bytes())?;
        self.write_all(bytes)
    }
}

impl<T: Read> HashingStream<T> {
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), SnapshotError> {
        self.inner.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => SnapshotError::Corrupt("unexpected end of stream"),
            _ => error.into(),
        })?;
        self.hasher.update(&*bytes);
        Ok(())
    }

    fn read_block(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let length = u32::from_be_bytes(self.read_array()?) as usize;
        if length > MAX_BLOCK_BYTES {
            return Err(SnapshotError::Corrupt("length out of bounds"));
        }
        let mut bytes = vec![0; length];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }
}

/// Verifies a snapshot without installing it, and returns its metadata.
///
/// # Errors
/// Fails if the snapshot is corrupt or cannot be read.
pub fn verify_snapshot(from: impl Read) -> Result<Vec<u8>, SnapshotError> {
    read_records(from, |_, _, _| Ok(()))
}

impl Keyspace {
    /// Takes a snapshot of the current state and attaches `meta` to it.
    pub fn pin(&self, meta: Vec<u8>) -> PinnedSnapshot {
        // Wait for any open session, because `meta` describes committed state.
        let _guard = self.inner.write_lock.lock();
        PinnedSnapshot::new(&self.inner.database, self.families(), self.revision(), meta)
    }
}

/// Calls `visit` with the column family index, key and value of each record, and returns the metadata. The records are
/// only verified once this returns `Ok`.
pub(super) fn read_records(
    from: impl Read,
    mut visit: impl FnMut(usize, Vec<u8>, Vec<u8>) -> Result<(), SnapshotError>,
) -> Result<Vec<u8>, SnapshotError> {
    let mut input = HashingStream { inner: from, hasher: Sha256::new() };
    let mut verifier = SnapshotVerifier::default();
    if &input.read_array::<16>()? != MAGIC {
        return Err(SnapshotError::Corrupt("bad magic number"));
    }

    let meta = input.read_block()?;
    let mut count = 0_u64;
    loop {
        let [number] = input.read_array::<1>()?;
        if number == END {
            break;
        }

        let number = usize::from(number);
        if number >= FAMILIES {
            return Err(SnapshotError::Corrupt("unknown column family"));
        }

        let key = input.read_block()?;
        let value = input.read_block()?;
        // Ignore decoding errors: corruption in transit is reported by the SHA-256 check below.
        let _ = verifier.record(number, &key, &value);
        visit(number, key, value)?;
        count += 1;
    }

    if u64::from_be_bytes(input.read_array()?) != count {
        return Err(SnapshotError::Corrupt("record count mismatch"));
    }

    let expected = input.hasher.clone().finalize();
    if input.read_array::<32>()? != *expected {
        return Err(SnapshotError::Corrupt("checksum mismatch"));
    }
    if !verifier.matches() {
        return Err(SnapshotError::Corrupt("key versions do not match the sender's checksum"));
    }
    Ok(meta)
}
