//! The whole keyspace as one stream of bytes: what a peer is sent that is too far behind for the log.
//!
//! Taking an image costs nothing: it pins the database as it is. It is written out only when somebody reads it, and a
//! node replaces its state by one only after all of it arrived and its checksum was right: see [`install`](super::install).
//!
//! ```text
//! "CORACLE-IMAGE-1\n"  meta: length, bytes     records: family, key length, value length, key, value
//! end: 0xff, number of records                 SHA-256 of everything before
//! ```

use std::io::{self, Read, Write};

use rocksdb::{DB, ReadOptions, SnapshotWithThreadMode};
use sha2::{Digest, Sha256};

use super::{Keyspace, layout::Families, sums::Passed};
use crate::{Database, StoreError};

const MAGIC: &[u8; 16] = b"CORACLE-IMAGE-1\n";
const END: u8 = 0xff;
/// How many column families a keyspace has.
pub(super) const FAMILIES: usize = 4;
/// No key, value or meta is longer; a length from a damaged image must not reserve memory.
const LONGEST: usize = 64 << 20;

/// Why an image cannot be written or taken.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// It is not what was written.
    #[error("the image is damaged: {0}")]
    Damaged(&'static str),
    /// The way it came or goes failed.
    #[error("cannot transfer the image")]
    Transfer(#[from] io::Error),
    /// The database failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The keyspace as it was at one moment, with what its owner has to say about that moment.
pub struct PinnedImage {
    // Dropped first: it points into the database, which the field below keeps open.
    snapshot: SnapshotWithThreadMode<'static, DB>,
    database: Database,
    families: &'static Families,
    meta: Vec<u8>,
}

impl std::fmt::Debug for PinnedImage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PinnedImage").field("database", &self.database).finish_non_exhaustive()
    }
}

impl PinnedImage {
    fn new(database: &Database, families: &'static Families, meta: Vec<u8>) -> Self {
        let snapshot = database.raw().snapshot();
        // SAFETY: the snapshot borrows the `DB` inside the `Arc` that `database` holds. A clone of that `Arc` is kept in
        // the same struct and is dropped after the snapshot (fields drop in order), so the `DB` outlives the borrow and
        // does not move. The lifetime does not leave: the snapshot is private and only lent out by `&self`.
        let snapshot = unsafe {
            std::mem::transmute::<SnapshotWithThreadMode<'_, DB>, SnapshotWithThreadMode<'static, DB>>(snapshot)
        };
        Self { snapshot, database: database.clone(), families, meta }
    }

    /// Writes the image out.
    ///
    /// # Errors
    /// When the database cannot be read or the other side does not take it.
    pub fn write_to(&self, to: impl Write) -> Result<(), ImageError> {
        let mut out = Summed { inner: to, sum: Sha256::new() };
        out.write_all(MAGIC)?;
        out.block(&self.meta)?;
        let mut count = 0_u64;
        for (number, name) in (0_u8..).zip(self.families.all()) {
            let mut options = ReadOptions::default();
            // What is read once does not push out what is read often.
            options.fill_cache(false);
            let mut cursor = self.snapshot.raw_iterator_cf_opt(self.database.family(name), options);
            cursor.seek_to_first();
            while let Some((key, value)) = cursor.item() {
                out.write_all(&[number])?;
                out.block(key)?;
                out.block(value)?;
                count += 1;
                cursor.next();
            }
            cursor.status().map_err(|error| self.database.explain(&error))?;
        }
        out.write_all(&[END])?;
        out.write_all(&count.to_be_bytes())?;
        let sum = out.sum.finalize();
        out.inner.write_all(&sum)?;
        out.inner.flush()?;
        Ok(())
    }
}

/// Passes bytes on and sums them up.
struct Summed<T> {
    inner: T,
    sum: Sha256,
}

impl<T: Write> Write for Summed<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.sum.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Write> Summed<T> {
    fn block(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write_all(&length.to_be_bytes())?;
        self.write_all(bytes)
    }
}

impl<T: Read> Summed<T> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], ImageError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), ImageError> {
        self.inner.read_exact(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ImageError::Damaged("it ends too early"),
            _ => error.into(),
        })?;
        self.sum.update(&*bytes);
        Ok(())
    }

    fn take_block(&mut self) -> Result<Vec<u8>, ImageError> {
        let length = u32::from_be_bytes(self.take()?) as usize;
        if length > LONGEST {
            return Err(ImageError::Damaged("a length is out of bounds"));
        }
        let mut bytes = vec![0; length];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }
}

/// Reads through an image without taking it, and returns its meta.
///
/// # Errors
/// When it is damaged or cannot be read.
pub fn verify_image(from: impl Read) -> Result<Vec<u8>, ImageError> {
    read_records(from, |_, _, _| Ok(()))
}

impl Keyspace {
    /// Pins the keyspace as it is now, with `meta` to go along.
    pub fn pin(&self, meta: Vec<u8>) -> PinnedImage {
        // No session may be half done: `meta` speaks of what was committed.
        let _only = self.inner.writing.lock();
        PinnedImage::new(&self.inner.database, self.families(), meta)
    }
}

/// Calls `take` with the number of the family, key and value of every record; what it did holds only if this returns the
/// meta.
pub(super) fn read_records(
    from: impl Read,
    mut take: impl FnMut(usize, Vec<u8>, Vec<u8>) -> Result<(), ImageError>,
) -> Result<Vec<u8>, ImageError> {
    let mut input = Summed { inner: from, sum: Sha256::new() };
    let mut passed = Passed::default();
    if &input.take::<16>()? != MAGIC {
        return Err(ImageError::Damaged("it does not begin as an image does"));
    }
    let meta = input.take_block()?;
    let mut count = 0_u64;
    loop {
        let [number] = input.take::<1>()?;
        if number == END {
            break;
        }
        let number = usize::from(number);
        if number >= FAMILIES {
            return Err(ImageError::Damaged("it has an unknown family"));
        }
        let key = input.take_block()?;
        let value = input.take_block()?;
        // An image that is damaged all over is told by its checksum.
        let _ = passed.record(number, &key, &value);
        take(number, key, value)?;
        count += 1;
    }
    if u64::from_be_bytes(input.take()?) != count {
        return Err(ImageError::Damaged("records are missing"));
    }
    let expected = input.sum.clone().finalize();
    if input.take::<32>()? != *expected {
        return Err(ImageError::Damaged("its checksum is wrong"));
    }
    if !passed.is_right() {
        return Err(ImageError::Damaged("its versions are not those that were written where it was taken"));
    }
    Ok(meta)
}
