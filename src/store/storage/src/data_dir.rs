//! The data directory, which one process at a time holds locked.
//!
//! ```text
//! FORMAT   the format version: one line, `coracle-store N`
//! LOCK     locked by the owning process; contains its PID, for operators
//! db       the cluster's store
//! guest-db the guest store, from format 4
//! ```

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use fs_utils::{
    files,
    pid_file::{Holder, PidFile, PidFileError},
    repairs,
};

use crate::ballast;

/// The format version of a directory without a guest store. Version 2 added keyspace generations, which older builds cannot open.
/// Version 3 added encrypted Secrets, which older builds would skip as undecodable.
const FORMAT: u32 = 3;
/// The format version of a directory with a guest store, whose data older builds would not see.
const GUEST_FORMAT: u32 = 4;
const FORMAT_NAME: &str = "coracle-store";

/// An error opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("{} is in use by {holder}: stop that first, or choose another data directory", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The process that holds the lock.
        holder: Holder,
    },
    /// A newer version of Coracle wrote the directory.
    #[error("{} has format {found}, this version reads up to {supported}: start a newer version", path.display())]
    UnsupportedFormat {
        /// The `FORMAT` file.
        path: PathBuf,
        /// The format version in the file.
        found: u32,
        /// The newest format version that this build reads.
        supported: u32,
    },
    /// A filesystem operation failed.
    #[error("failed to {action} {}", path.display())]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or directory operated on.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// A data directory that stays locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    has_guest_store: AtomicBool,
    _lock: PidFile,
}

impl DataDir {
    /// The format version that this build writes until there is a guest store.
    pub const FORMAT: u32 = FORMAT;
    /// The format version with a guest store, and the newest that this build reads.
    pub const GUEST_FORMAT: u32 = GUEST_FORMAT;

    /// Locks an existing directory without checking or upgrading its format, so that a corrupt one can be replaced.
    ///
    /// # Errors
    /// Fails if another process holds the lock, or on an I/O error.
    pub fn lock(path: &Path) -> Result<PidFile, DataDirError> {
        lock(path)
    }

    /// Locks the directory, creating it if needed.
    ///
    /// # Errors
    /// Fails if another process holds the lock, the format is unsupported, or on an I/O error.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        files::create_private_dir(&path).map_err(io_error("create", &path))?;
        let lock = lock(&path)?;
        let has_guest_store = AtomicBool::new(check_format(&path)? == GUEST_FORMAT);
        Ok(Self { path, has_guest_store, _lock: lock })
    }

    /// Returns the path of the RocksDB database.
    pub fn database(&self) -> PathBuf {
        self.path.join("db")
    }

    /// Returns the path of the guest store's RocksDB database.
    pub fn guest_database(&self) -> PathBuf {
        self.path.join("guest-db")
    }

    /// Whether the guest store was ever created. From then on it may hold votes and acknowledged writes.
    pub fn has_guest_store(&self) -> bool {
        self.has_guest_store.load(Ordering::Acquire)
    }

    /// Records durably that the guest store has been created. Older builds then reject the directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn mark_guest_store(&self) -> Result<(), DataDirError> {
        write_format(&self.path, GUEST_FORMAT)?;
        self.has_guest_store.store(true, Ordering::Release);
        Ok(())
    }

    /// Renames both databases to `NAME.damaged`, which leaves the directory like that of a new server. They must be
    /// closed. An interrupted call can be repeated.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn set_aside(&self, cause: &str, action: &str) -> Result<(), DataDirError> {
        for path in [self.database(), self.guest_database()] {
            // The next database needs the space. Without it, that one has a smaller ballast.
            let _ = fs::remove_file(path.join(ballast::NAME));
            // The cluster's database is reported even if it has vanished.
            if path.exists() || path == self.database() {
                repairs::set_aside(&path, cause, action).map_err(io_error("set aside", &path))?;
            }
        }

        write_format(&self.path, FORMAT)?;
        self.has_guest_store.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { action, path: path.to_owned(), source }
}

fn lock(directory: &Path) -> Result<PidFile, DataDirError> {
    let path = directory.join("LOCK");
    PidFile::acquire(&path).map_err(|error| match error {
        PidFileError::Locked(holder) => DataDirError::Locked { path: directory.to_owned(), holder },
        PidFileError::Io(source) => io_error("lock", &path)(source),
    })
}

/// Upgrades an older format or replaces a damaged `FORMAT` file, and returns the current format.
fn check_format(directory: &Path) -> Result<u32, DataDirError> {
    let path = directory.join("FORMAT");
    let bytes = files::ignore_not_found(fs::read(&path)).map_err(io_error("read", &path))?;
    let text = String::from_utf8_lossy(&bytes);
    let found = text.trim().strip_prefix(FORMAT_NAME).and_then(|number| number.trim().parse::<u32>().ok());
    match found {
        None | Some(0) => {
            let format = if directory.join("guest-db").exists() { GUEST_FORMAT } else { FORMAT };
            write_format(directory, format)?;
            // `FORMAT` is written before the database.
            if directory.join("db").exists() {
                repairs::record(&path, "it is missing or invalid", "wrote it again");
            }
            Ok(format)
        }
        Some(found) if found > GUEST_FORMAT => {
            Err(DataDirError::UnsupportedFormat { path, found, supported: GUEST_FORMAT })
        }
        Some(found @ (FORMAT | GUEST_FORMAT)) => Ok(found),
        // An older format is readable as is. From now on the new format is written.
        Some(_) => write_format(directory, FORMAT).map(|()| FORMAT),
    }
}

/// Writes `FORMAT` durably, through a temporary file so that a crash cannot leave it partly written.
fn write_format(directory: &Path, format: u32) -> Result<(), DataDirError> {
    let temporary = directory.join("FORMAT.new");
    let mut file = File::create(&temporary).map_err(io_error("create", &temporary))?;
    writeln!(file, "{FORMAT_NAME} {format}").map_err(io_error("write", &temporary))?;
    file.sync_all().map_err(io_error("sync", &temporary))?;
    fs::rename(&temporary, directory.join("FORMAT")).map_err(io_error("rename", &temporary))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(io_error("sync", directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_open_reports_lock_holder_and_succeeds_after_release() {
        let directory = tempfile::tempdir().unwrap();
        let first = DataDir::open(directory.path()).unwrap();
        let error = DataDir::open(directory.path()).unwrap_err();
        assert!(matches!(error, DataDirError::Locked { .. }), "{error}");
        assert!(error.to_string().contains(&format!("is in use by process {}: stop", std::process::id())), "{error}");
        drop(first);
        DataDir::open(directory.path()).unwrap();
    }

    #[test]
    fn newer_format_is_rejected_with_its_version() {
        let directory = tempfile::tempdir().unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        fs::write(directory.path().join("FORMAT"), "coracle-store 7\n").unwrap();
        let error = DataDir::open(directory.path()).unwrap_err().to_string();
        assert!(error.contains("FORMAT has format 7, this version reads up to 4"), "{error}");
    }

    #[test]
    fn older_format_is_upgraded() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("FORMAT"), "coracle-store 1\n").unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        assert_eq!(fs::read_to_string(directory.path().join("FORMAT")).unwrap(), "coracle-store 3\n");
    }

    #[test]
    fn guest_store_raises_the_format_for_good() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(directory.path()).unwrap();
        assert!(!data_dir.has_guest_store());
        data_dir.mark_guest_store().unwrap();
        drop(data_dir);

        assert!(DataDir::open(directory.path()).unwrap().has_guest_store());
        assert_eq!(fs::read_to_string(directory.path().join("FORMAT")).unwrap(), "coracle-store 4\n");
    }

    #[test]
    fn damaged_format_file_is_derived_from_the_databases() {
        for content in [None, Some(""), Some("coracle-sto"), Some("coracle-store 0\n")] {
            let directory = tempfile::tempdir().unwrap();
            fs::create_dir(directory.path().join("guest-db")).unwrap();
            if let Some(content) = content {
                fs::write(directory.path().join("FORMAT"), content).unwrap();
            }
            assert!(DataDir::open(directory.path()).unwrap().has_guest_store(), "{content:?}");
        }
    }

    #[test]
    fn setting_aside_twice_keeps_the_databases_and_resets_the_format() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(directory.path()).unwrap();
        data_dir.mark_guest_store().unwrap();
        for path in [data_dir.database(), data_dir.guest_database()] {
            fs::create_dir(&path).unwrap();
            fs::write(path.join("CURRENT"), "").unwrap();
        }

        for _ in 0..2 {
            data_dir.set_aside("it is damaged", "rebuilt it").unwrap();
        }
        assert!(!data_dir.database().exists() && !data_dir.guest_database().exists());
        assert!(["db.damaged/CURRENT", "guest-db.damaged/CURRENT"].iter().all(|it| directory.path().join(it).exists()));
        drop(data_dir);
        assert!(!DataDir::open(directory.path()).unwrap().has_guest_store());
    }
}
