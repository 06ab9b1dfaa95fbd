//! Content-addressed blob storage.
//!
//! A blob is hashed while it is written to a temporary file, then fsynced and renamed into place. Every file under
//! `sha256/` is therefore complete and matches its name, even after a crash or power loss.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use fs_utils::{
    disk_budget::{BudgetedFile, DiskBudget, Writer},
    ignore_not_found,
};
use oci::{Algorithm, Digest, Hasher};

use crate::ImageError;

/// Rejects a digest under which [`Blobs`] cannot store content.
pub(crate) fn require_sha256(digest: Digest) -> Result<Digest, ImageError> {
    if digest.algorithm() == Algorithm::Sha256 { Ok(digest) } else { Err(ImageError::UnsupportedDigest(digest)) }
}

/// The blob directory of an image store.
#[derive(Debug)]
pub struct Blobs {
    dir: PathBuf,
    temporary: PathBuf,
    next: AtomicU64,
    budget: DiskBudget,
}

impl Blobs {
    /// Opens the blob directory under `root` and removes temporary files left by a previous process.
    ///
    /// # Errors
    /// Fails if the directories cannot be created.
    pub fn open(root: &Path) -> Result<Self, ImageError> {
        let dir = root.join("blobs/sha256");
        let temporary = Self::temporary_dir(root);
        if temporary.exists() {
            fs::remove_dir_all(&temporary).map_err(ImageError::io("clear", &temporary))?;
        }
        for path in [&dir, &temporary] {
            fs::create_dir_all(path).map_err(ImageError::io("create", path))?;
        }
        Ok(Self { dir, temporary, next: AtomicU64::new(0), budget: DiskBudget::default() })
    }

    /// Sets the free space that blobs and temporary files must leave.
    #[must_use]
    pub fn with_budget(self, budget: DiskBudget) -> Self {
        Self { budget, ..self }
    }

    /// Returns the directory for temporary files under `root`, which [`Self::open`] empties.
    pub fn temporary_dir(root: &Path) -> PathBuf {
        root.join("tmp")
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of a blob, whether or not it exists.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.hex())
    }

    /// Returns whether the blob is stored.
    pub fn has(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    /// Reads a whole blob, and returns whether it matches its digest.
    pub(crate) fn is_intact(&self, digest: &Digest) -> io::Result<bool> {
        Ok(Algorithm::Sha256.digest_file(&self.path(digest))? == *digest)
    }

    /// Reads a blob and verifies it against its digest.
    ///
    /// # Errors
    /// Fails if the blob cannot be read or is corrupt.
    pub fn read(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.path(digest);
        let content = fs::read(&path).map_err(ImageError::io("read", &path))?;
        let actual = Digest::of(&content);
        if actual == *digest {
            Ok(content)
        } else {
            Err(ImageError::WrongDigest {
                subject: path.display().to_string(),
                expected: digest.to_string(),
                actual: actual.to_string(),
            })
        }
    }

    /// Stores `content` and returns its digest.
    ///
    /// # Errors
    /// Fails if the blob cannot be written.
    pub fn put(&self, content: &[u8]) -> Result<Digest, ImageError> {
        // Pulling a stored image again needs no free space.
        let digest = Digest::of(content);
        if fs::read(self.path(&digest)).is_ok_and(|stored| stored == content) {
            return Ok(digest);
        }

        let mut writer = self.writer(u64::MAX)?;
        writer.write(content)?;
        writer.finish(None)
    }

    /// Stores at most `limit` bytes from `source`, verifying them against `expected` if given.
    ///
    /// # Errors
    /// Fails on an I/O error, if `source` exceeds `limit`, or if the digest does not match.
    pub fn put_from(&self, source: &mut dyn Read, expected: Option<&Digest>, limit: u64) -> Result<Digest, ImageError> {
        let mut writer = self.writer(limit)?;
        let mut buffer = vec![0; 128 * 1024];
        loop {
            match source.read(&mut buffer) {
                Ok(0) => return writer.finish(expected),
                Ok(count) => writer.write(&buffer[..count])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ImageError::io("read input for", writer.path.clone())(error)),
            }
        }
    }

    /// Starts writing a blob of at most `limit` bytes incrementally.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be created.
    pub fn writer(&self, limit: u64) -> Result<BlobWriter, ImageError> {
        let path = self.temporary_path();
        let file = File::create_new(&path).map_err(ImageError::io("create", &path))?;
        let out = BudgetedFile::new(file, self.budget, Writer::Image);
        Ok(BlobWriter { dir: self.dir.clone(), out, path, hash: Algorithm::Sha256.hasher(), length: 0, limit })
    }

    /// Returns a unique temporary path on the same file system as the blobs.
    pub fn temporary_path(&self) -> PathBuf {
        self.temporary.join(self.next.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// Reserves a temporary path that is removed on drop.
    pub(crate) fn scratch(&self) -> Scratch {
        Scratch { path: self.temporary_path(), budget: self.budget }
    }

    /// Creates an empty temporary directory that is removed on drop.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub(crate) fn scratch_dir(&self) -> Result<Scratch, ImageError> {
        let scratch = self.scratch();
        fs::create_dir(&scratch.path).map_err(ImageError::io("create", &scratch.path))?;
        Ok(scratch)
    }

    /// Removes a blob. A missing blob is not an error.
    ///
    /// # Errors
    /// Fails if the blob exists and cannot be removed.
    pub fn remove(&self, digest: &Digest) -> Result<(), ImageError> {
        let path = self.path(digest);
        ignore_not_found(fs::remove_file(&path)).map_err(ImageError::io("remove", path))
    }
}

/// A temporary file or directory, removed on drop unless it was renamed away.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    budget: DiskBudget,
}

impl Scratch {
    /// Returns the temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the disk budget allows another file of `bytes`.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::StorageFull`] if it does not.
    #[cfg(target_os = "linux")]
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        let space = fs_utils::filesystem::Space::of(self.path.parent().unwrap_or(&self.path))?;
        self.budget.check_create(Writer::Image, space)?;
        Ok(self.budget.check(Writer::Image, space, bytes)?)
    }

    /// Limits the writes to a file below this directory to the disk budget.
    pub(crate) fn limit(&self, file: File) -> BudgetedFile {
        BudgetedFile::new(file, self.budget, Writer::Image)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let removed = match fs::symlink_metadata(&self.path) {
            Ok(data) if data.is_dir() => fs::remove_dir_all(&self.path),
            Ok(_) => fs::remove_file(&self.path),
            Err(_) => return,
        };
        if let Err(error) = removed {
            tracing::warn!(%error, path = %self.path.display(), "failed to remove temporary file; retrying at next startup");
        }
    }
}

/// An incomplete blob. Dropping it before [`BlobWriter::finish`] removes the temporary file.
pub struct BlobWriter {
    /// The directory of complete blobs.
    dir: PathBuf,
    out: BudgetedFile,
    path: PathBuf,
    hash: Hasher,
    length: u64,
    limit: u64,
}

impl BlobWriter {
    /// Appends `bytes` to the blob.
    ///
    /// # Errors
    /// Fails on an I/O error or if the size limit is exceeded.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.length += bytes.len() as u64;
        if self.length > self.limit {
            return Err(ImageError::TooLarge { subject: "content".to_owned(), limit: self.limit });
        }
        self.hash.update(bytes);
        self.out.write_all(bytes).map_err(ImageError::io("write", &self.path))
    }

    /// Verifies the blob, fsyncs it and renames it into place.
    ///
    /// # Errors
    /// Fails if the digest differs from `expected`, or on an I/O error.
    pub fn finish(self, expected: Option<&Digest>) -> Result<Digest, ImageError> {
        let digest = self.hash.finish();
        if let Some(expected) = expected
            && *expected != digest
        {
            return Err(ImageError::WrongDigest {
                subject: "content".to_owned(),
                expected: expected.to_string(),
                actual: digest.to_string(),
            });
        }

        self.out.file.sync_all().map_err(ImageError::io("sync", &self.path))?;
        let destination = self.dir.join(digest.hex());
        fs::rename(&self.path, &destination).map_err(ImageError::io("rename to", &destination))?;
        sync_dir(&self.dir)?;
        Ok(digest)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        // After `finish` the file has been renamed, so this is a no-op.
        let _ = fs::remove_file(&self.path);
    }
}

/// Fsyncs `dir` so that a rename in it is durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), ImageError> {
    fs_utils::files::sync_dir(dir).map_err(ImageError::io("sync", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blobs() -> (tempfile::TempDir, Blobs) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let blobs = Blobs::open(dir.path()).expect("blobs");
        (dir, blobs)
    }

    #[test]
    fn blob_is_read_by_digest() {
        let (_dir, blobs) = blobs();
        let digest = blobs.put(b"hello").expect("stored");
        assert_eq!(digest, Digest::of(b"hello"));
        assert_eq!(blobs.read(&digest).expect("content"), b"hello");
    }

    #[test]
    fn rejected_blob_leaves_no_files() {
        let (dir, blobs) = blobs();
        let error = blobs.put_from(&mut &b"other"[..], Some(&Digest::of(b"hello")), 100).expect_err("must be rejected");
        assert!(matches!(error, ImageError::WrongDigest { .. }), "{error}");
        let error = blobs.put_from(&mut &b"hello"[..], None, 4).expect_err("must be rejected");
        assert!(matches!(error, ImageError::TooLarge { .. }), "{error}");
        assert_eq!(fs::read_dir(dir.path().join("tmp")).expect("a directory").count(), 0);
        assert!(!blobs.has(&Digest::of(b"hello")));
    }

    #[test]
    fn corrupt_blob_is_detected() {
        let (_dir, blobs) = blobs();
        let digest = blobs.put(b"hello").expect("stored");
        fs::write(blobs.path(&digest), b"hellp").expect("damaged");
        assert!(matches!(blobs.read(&digest), Err(ImageError::WrongDigest { .. })));
    }

    #[test]
    fn open_removes_leftover_temporary_files() {
        let (dir, blobs) = blobs();
        fs::write(blobs.temporary_path(), b"half").expect("write succeeds");
        drop(blobs);
        Blobs::open(dir.path()).expect("blobs");
        assert_eq!(fs::read_dir(dir.path().join("tmp")).expect("a directory").count(), 0);
    }
}
