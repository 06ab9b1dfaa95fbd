//! A file by which one process at a time has a folder, and in which people read which one that is.
//!
//! The lock is the kernel's (`flock`), so it goes with the process however that ends; the pid is only there to be named.

use std::{
    fmt,
    fs::{File, TryLockError},
    io::{self, Read, Write},
    path::Path,
};

/// A pid file that this process holds until the value is dropped.
#[derive(Debug)]
pub struct PidFile(File);

/// Why a pid file cannot be had.
#[derive(Debug, thiserror::Error)]
pub enum PidFileError {
    /// Somebody else has it.
    #[error("it is held by {0}")]
    Held(Holder),
    /// The file system refused.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Who holds a pid file, for messages: "process 7", or "another process" where it has not written that down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder(Option<u32>);

impl PidFile {
    /// Takes the file at `path`, and makes it where there is none.
    ///
    /// # Errors
    /// When somebody holds it, or the file system refuses. A disk that has no room for the pid is no reason.
    pub fn take(path: &Path) -> Result<Self, PidFileError> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(PidFileError::Held(Holder::of(&mut file))),
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
        let mut held = Self(file);
        match held.sign() {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error.into()),
            _ => Ok(held),
        }
    }

    /// Whether somebody holds the file at `path` now.
    pub fn is_held(path: &Path) -> bool {
        File::open(path).map(Self).is_ok_and(|file| file.0.try_lock_shared().is_err())
    }

    /// Over the pid before, and cut only then: a file that is emptied gives up its block, and on a full disk gets no other.
    fn sign(&mut self) -> io::Result<()> {
        let line = format!("{}\n", std::process::id());
        self.0.write_all(line.as_bytes())?;
        self.0.set_len(line.len() as u64)
    }
}

impl Drop for PidFile {
    /// Closing is not enough: a child that any thread is starting has a copy of the descriptor until it runs its program, and
    /// the lock would stay with that.
    fn drop(&mut self) {
        // If it fails, the lock goes with the last descriptor.
        let _ = self.0.unlock();
    }
}

impl Holder {
    fn of(file: &mut File) -> Self {
        let mut text = String::new();
        Self(file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok()))
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(pid) => write!(formatter, "process {pid}"),
            None => formatter.write_str("another process"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn refusal(path: &Path) -> String {
        PidFile::take(path).expect_err("it is held").to_string()
    }

    #[test]
    fn who_comes_second_is_told_who_holds_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pid");
        assert!(!PidFile::is_held(&path));
        fs::write(&path, "a longer line than any pid, left by another\n").unwrap();
        assert!(!PidFile::is_held(&path));
        let _held = PidFile::take(&path).unwrap();
        assert!(PidFile::is_held(&path));
        assert_eq!(refusal(&path), format!("it is held by process {}", std::process::id()));
        fs::write(&path, "").unwrap();
        assert_eq!(refusal(&path), "it is held by another process");
    }

    #[test]
    fn it_is_free_when_it_is_dropped_though_a_child_has_its_descriptor() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pid");
        let held = PidFile::take(&path).unwrap();
        let _as_a_child_has_it = held.0.try_clone().unwrap();
        drop(held);
        PidFile::take(&path).unwrap();
    }
}
