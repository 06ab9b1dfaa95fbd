//! A locked PID file that gives one process exclusive use of a directory.
//!
//! The lock is an `flock`, so the kernel releases it however the process exits. The PID is only for error messages and
//! operators.

use std::{
    fmt,
    fs::{File, TryLockError},
    io::{self, Read, Write},
    path::Path,
};

/// A PID file that stays locked until it is dropped.
#[derive(Debug)]
pub struct PidFile(File);

/// The reason a PID file could not be acquired.
#[derive(Debug, thiserror::Error)]
pub enum PidFileError {
    /// Another process holds the lock.
    #[error("locked by {0}")]
    Locked(Holder),
    /// The file could not be opened, locked or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The holder of a lock. Displays as "process 7", or "another process" if the file contains no PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder(Option<u32>);

impl PidFile {
    /// Locks the file at `path`, creating it if necessary, and writes this process's PID to it.
    ///
    /// # Errors
    /// Fails if the file is already locked, or on an I/O error. Failing to write the PID to a full disk is not an
    /// error.
    pub fn acquire(path: &Path) -> Result<Self, PidFileError> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(PidFileError::Locked(Holder::read_from(&mut file))),
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
        let mut pid_file = Self(file);
        match pid_file.write_pid() {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error.into()),
            _ => Ok(pid_file),
        }
    }

    /// Whether any process currently holds the lock on `path`.
    pub fn is_locked(path: &Path) -> bool {
        File::open(path).map(Self).is_ok_and(|file| file.0.try_lock_shared().is_err())
    }

    /// Overwrites the old PID before truncating. Emptying the file first would free its block, which a full disk would
    /// not give back.
    fn write_pid(&mut self) -> io::Result<()> {
        let line = format!("{}\n", std::process::id());
        self.0.write_all(line.as_bytes())?;
        self.0.set_len(line.len() as u64)
    }
}

impl Drop for PidFile {
    /// Unlocks explicitly. A child that another thread has forked shares the descriptor until it execs, and would keep
    /// the lock after a mere close.
    fn drop(&mut self) {
        // If this fails, the lock is released when the last descriptor closes.
        let _ = self.0.unlock();
    }
}

impl Holder {
    fn read_from(file: &mut File) -> Self {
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

    fn acquire_error(path: &Path) -> String {
        PidFile::acquire(path).expect_err("already locked").to_string()
    }

    #[test]
    fn second_acquire_reports_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        assert!(!PidFile::is_locked(&path));
        fs::write(&path, "a longer line than any pid, left by another\n").unwrap();
        assert!(!PidFile::is_locked(&path));
        let _lock = PidFile::acquire(&path).unwrap();
        assert!(PidFile::is_locked(&path));
        assert_eq!(acquire_error(&path), format!("locked by process {}", std::process::id()));
        fs::write(&path, "").unwrap();
        assert_eq!(acquire_error(&path), "locked by another process");
    }

    #[test]
    fn drop_unlocks_despite_inherited_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        let pid_file = PidFile::acquire(&path).unwrap();
        let _inherited = pid_file.0.try_clone().unwrap();
        drop(pid_file);
        PidFile::acquire(&path).unwrap();
    }
}
