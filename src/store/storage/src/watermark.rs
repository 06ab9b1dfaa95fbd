//! The `SYNCED` file, which detects the loss of synced data.
//!
//! A WAL or manifest that has lost its end looks like one that a power cut has torn, so RocksDB opens an earlier state
//! without an error. This file records how far both were durable. It is overwritten after each sync and is never synced
//! itself, so it is only a lower bound. A missing or damaged file is ignored.
//!
//! ```text
//! sequence number u64 │ manifest number u64 │ manifest length u64 │ CRC-32C u32    (little-endian)
//! ```

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use fs_utils::files;

use crate::{StoreError, wal};

const FILE: &str = "SYNCED";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    sequence: u64,
    manifest_number: u64,
    manifest_length: u64,
}

impl Position {
    fn encode(self) -> Vec<u8> {
        let mut bytes = [self.sequence, self.manifest_number, self.manifest_length].map(u64::to_le_bytes).concat();
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend(checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let field = |index: usize| Some(u64::from_le_bytes(*bytes.get(index * 8..)?.first_chunk()?));
        let position = Self { sequence: field(0)?, manifest_number: field(1)?, manifest_length: field(2)? };
        (position.encode() == bytes).then_some(position)
    }
}

/// The durable position of a database.
pub(crate) struct Watermark {
    dir: PathBuf,
    position: Position,
    file: Option<File>,
    manifest: Option<File>,
}

impl Watermark {
    /// Checks the manifest of the closed database in `dir`. RocksDB would delete the SST files that a truncated one
    /// does not list.
    pub(crate) fn check_manifest(dir: &Path) -> Result<Self, StoreError> {
        let position = fs::read(dir.join(FILE)).ok().and_then(|bytes| Position::decode(&bytes)).unwrap_or_default();
        let path = manifest_path(dir, position.manifest_number);
        let length = fs::metadata(&path).map(|metadata| metadata.len());
        if let Some(length) = length.ok().filter(|length| *length < position.manifest_length) {
            let message = format!("it has {length} bytes, but {} were synced", position.manifest_length);
            return Err(StoreError::Corrupt { file: path.display().to_string(), message });
        }

        // Recovery cuts off a record that a full disk has left incomplete. That must not look like a loss afterwards.
        let is_incomplete = wal::complete_length(&path).is_ok_and(|length| length < position.manifest_length);
        let position = Position { manifest_length: 0, ..position };
        let mut watermark = Self { dir: dir.to_owned(), position, file: None, manifest: None };
        if is_incomplete {
            watermark.lower_durably().map_err(|error| StoreError::from_io(&dir.join(FILE), &error))?;
        }
        Ok(watermark)
    }

    /// Deletes the file if it cannot be overwritten, which needs free space on a copy-on-write file system.
    fn lower_durably(&mut self) -> io::Result<()> {
        if self.write().is_ok() && self.file.as_ref().is_some_and(|file| file.sync_data().is_ok()) {
            return Ok(());
        }
        self.file = None;
        fs::remove_file(self.dir.join(FILE))?;
        files::sync_dir(&self.dir)
    }

    /// Checks the last sequence number that the database has recovered, and starts to follow its new manifest.
    pub(crate) fn check_recovered(&mut self, sequence: u64) -> Result<(), StoreError> {
        let synced = self.position.sequence;
        if sequence < synced {
            return Err(StoreError::Corrupt {
                file: format!("the WAL in {}", self.dir.display()),
                message: format!("it ends at sequence number {sequence}, but {synced} was synced"),
            });
        }

        let current = fs::read_to_string(self.dir.join("CURRENT")).unwrap_or_default();
        if let Some(number) = current.trim().strip_prefix("MANIFEST-").and_then(|number| number.parse().ok()) {
            self.position.manifest_number = number;
            self.manifest = File::open(manifest_path(&self.dir, number)).ok();
        }
        self.advance(sequence);
        Ok(())
    }

    /// Records that everything up to `sequence` is durable. A failure only leaves a lower bound in place.
    pub(crate) fn advance(&mut self, sequence: u64) {
        self.position.sequence = self.position.sequence.max(sequence);
        if let Err(error) = self.write() {
            tracing::debug!(%error, dir = %self.dir.display(), "failed to record the synced position");
        }
    }

    fn write(&mut self) -> io::Result<()> {
        if let Some(manifest) = &self.manifest {
            let length = manifest.metadata()?.len();
            if length != self.position.manifest_length {
                // RocksDB may be between its write and its sync.
                manifest.sync_data()?;
                self.position.manifest_length = length;
            }
        }

        let bytes = self.position.encode();
        if let Some(file) = &self.file {
            return file.write_all_at(&bytes, 0);
        }
        let file = File::options().write(true).create(true).truncate(false).open(self.dir.join(FILE))?;
        file.set_len(bytes.len() as u64)?;
        self.file.insert(file).write_all_at(&bytes, 0)
    }
}

fn manifest_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("MANIFEST-{number:06}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rocksdb::{DEFAULT_COLUMN_FAMILY_NAME, WriteBatch};
    use tempfile::TempDir;

    use super::*;
    use crate::open_database;

    /// Returns a closed database with one synced write in an SST file, and one in the WAL.
    fn populated() -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let database = open_database(dir.path(), &[]).unwrap();
        for key in ["flushed", "logged"] {
            database.release_memory().unwrap();
            let mut batch = WriteBatch::default();
            batch.put_cf(database.family(DEFAULT_COLUMN_FAMILY_NAME), key, "value");
            database.write_synced(batch).unwrap();
        }
        dir
    }

    fn shorten(path: &Path, bytes: u64) {
        let file = File::options().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len().saturating_sub(bytes)).unwrap();
    }

    fn assert_corrupt_at_every_start(dir: &Path) {
        for _ in 0..2 {
            let error = open_database(dir, &[]).unwrap_err();
            assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        }
    }

    #[test]
    fn truncated_emptied_or_deleted_wal_is_corruption() {
        let damages: [fn(&Path); 3] =
            [|path| shorten(path, 1), |path| shorten(path, u64::MAX), |path| fs::remove_file(path).unwrap()];
        for damage in damages {
            let dir = populated();
            damage(&wal::files(dir.path()).max().unwrap().1);
            assert_corrupt_at_every_start(dir.path());
        }
    }

    #[test]
    fn truncated_manifest_is_corruption_and_no_file_is_deleted() {
        let dir = populated();
        let count_files = || fs::read_dir(dir.path()).unwrap().count();
        let before = count_files();
        shorten(&dir.path().join(fs::read_to_string(dir.path().join("CURRENT")).unwrap().trim()), 1);
        assert_corrupt_at_every_start(dir.path());
        assert_eq!(count_files(), before);
    }

    #[test]
    fn incomplete_manifest_record_is_not_corruption_after_an_interrupted_recovery() {
        let dir = populated();
        let position = Position::decode(&fs::read(dir.path().join(FILE)).unwrap()).unwrap();
        let manifest = manifest_path(dir.path(), position.manifest_number);
        let content = [fs::read(&manifest).unwrap(), vec![1, 2, 3]].concat();
        fs::write(&manifest, &content).unwrap();
        fs::write(dir.path().join(FILE), Position { manifest_length: content.len() as u64, ..position }.encode())
            .unwrap();

        Watermark::check_manifest(dir.path()).unwrap();
        wal::repair(dir.path()).unwrap();

        open_database(dir.path(), &[]).unwrap();
    }

    #[test]
    fn damaged_watermark_is_replaced() {
        let dir = populated();
        let path = dir.path().join(FILE);
        fs::write(&path, [0xff; 40]).unwrap();
        let database = open_database(dir.path(), &[]).unwrap();
        let position = Position::decode(&fs::read(path).unwrap()).unwrap();
        assert_eq!(position.sequence, database.raw().latest_sequence_number());
    }

    #[test]
    fn sample_is_decoded() {
        let sample = b"\x01\x02\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\x5d\x1a\x1e\x59";
        assert_eq!(
            Position::decode(sample),
            Some(Position { sequence: 513, manifest_number: 5, manifest_length: 768 })
        );
    }

    proptest! {
        #[test]
        fn any_bit_flip_is_rejected(sequence: u64, manifest_number: u64, manifest_length: u64, bit in 0..224_usize) {
            let position = Position { sequence, manifest_number, manifest_length };
            let mut bytes = position.encode();
            prop_assert_eq!(Position::decode(&bytes), Some(position));
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(Position::decode(&bytes), None);
        }
    }
}
