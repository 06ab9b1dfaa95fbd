//! The directory that one process at a time keeps its state in.
//!
//! ```text
//! FORMAT   what wrote it: one line, `coracle-store N`
//! LOCK     held by the process that uses it; its pid inside, for people
//! db/      RocksDB
//! ```

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use component_base::{
    files,
    pid_file::{Holder, PidFile, PidFileError},
};

/// The format that this version writes. The second has the generations of the keyspace: an older version could not open it.
const FORMAT: u32 = 2;
const FORMAT_NAME: &str = "coracle-store";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("{} is in use by {holder}: stop that first, or choose another data directory", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
        /// Who holds it.
        holder: Holder,
    },
    /// A newer version wrote it.
    #[error("{} has format {found}, this version reads up to {supported}: start a newer version", path.display())]
    Newer {
        /// The file that says so.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// What this version knows.
        supported: u32,
    },
    /// The file that names the format does not name one.
    #[error("{} is corrupt: {found:?} names no format", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// What it holds.
        found: String,
    },
    /// The directory holds a database but not the file that names its format.
    #[error("{} is missing, though there is a database beside it", path.display())]
    Lost {
        /// The missing file.
        path: PathBuf,
    },
    /// The disk refused.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// What was tried.
        action: &'static str,
        /// On which file.
        path: PathBuf,
        /// What came of it.
        #[source]
        source: io::Error,
    },
}

/// A data directory that this process holds until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: PidFile,
}

impl DataDir {
    /// Takes hold of the directory, and makes it when it is not there.
    ///
    /// # Errors
    /// When another process holds it, a newer version wrote it, or the disk refuses.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, DataDirError> {
        let path = path.into();
        files::make_private_folder(&path).map_err(failed("create", &path))?;
        let lock = lock(&path)?;
        check_format(&path)?;
        Ok(Self { path, _lock: lock })
    }

    /// Where the database is.
    pub fn database(&self) -> PathBuf {
        self.path.join("db")
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { action, path: path.to_owned(), source }
}

fn lock(directory: &Path) -> Result<PidFile, DataDirError> {
    let path = directory.join("LOCK");
    PidFile::take(&path).map_err(|error| match error {
        PidFileError::Held(holder) => DataDirError::Locked { path: directory.to_owned(), holder },
        PidFileError::Io(source) => failed("lock", &path)(source),
    })
}

fn check_format(directory: &Path) -> Result<(), DataDirError> {
    let path = directory.join("FORMAT");
    let text = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The file is made before the database, so a database without it did not come about here.
            if directory.join("db").join("CURRENT").exists() {
                return Err(DataDirError::Lost { path });
            }
            return write_format(directory, &path);
        }
        Err(source) => return Err(failed("read", &path)(source)),
    };
    let found = text.trim().strip_prefix(FORMAT_NAME).and_then(|number| number.trim().parse::<u32>().ok());
    match found {
        None => Err(DataDirError::Format { path, found: text.chars().take(64).collect() }),
        Some(found) if found > FORMAT => Err(DataDirError::Newer { path, found, supported: FORMAT }),
        Some(FORMAT) => Ok(()),
        // What an older version wrote is read as it is, and written further in the new format.
        Some(_) => write_format(directory, &path),
    }
}

/// Durable before anything else is written: first under another name, so that a crash leaves no half of it.
fn write_format(directory: &Path, path: &Path) -> Result<(), DataDirError> {
    let temporary = directory.join("FORMAT.new");
    let mut file = File::create(&temporary).map_err(failed("create", &temporary))?;
    writeln!(file, "{FORMAT_NAME} {FORMAT}").map_err(failed("write", &temporary))?;
    file.sync_all().map_err(failed("sync", &temporary))?;
    fs::rename(&temporary, path).map_err(failed("rename", &temporary))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed("sync", directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_opener_is_told_who_holds_it_and_may_follow() {
        let directory = tempfile::tempdir().unwrap();
        let first = DataDir::open(directory.path()).unwrap();
        let error = DataDir::open(directory.path()).unwrap_err();
        assert!(matches!(error, DataDirError::Locked { .. }), "{error}");
        assert!(error.to_string().contains(&format!("is in use by process {}: stop", std::process::id())), "{error}");
        drop(first);
        DataDir::open(directory.path()).unwrap();
    }

    #[test]
    fn a_newer_format_is_refused_by_its_number() {
        let directory = tempfile::tempdir().unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        fs::write(directory.path().join("FORMAT"), "coracle-store 7\n").unwrap();
        let error = DataDir::open(directory.path()).unwrap_err().to_string();
        assert!(error.contains("FORMAT has format 7, this version reads up to 2"), "{error}");
    }

    #[test]
    fn an_older_format_becomes_the_present_one() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("FORMAT"), "coracle-store 1\n").unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        assert_eq!(fs::read_to_string(directory.path().join("FORMAT")).unwrap(), "coracle-store 2\n");
    }

    #[test]
    fn a_broken_or_lost_format_file_is_named() {
        let directory = tempfile::tempdir().unwrap();
        drop(DataDir::open(directory.path()).unwrap());
        let file = directory.path().join("FORMAT");
        fs::write(&file, b"coracle-sto").unwrap();
        let error = DataDir::open(directory.path()).unwrap_err().to_string();
        assert!(error.contains(&file.display().to_string()), "{error}");
        fs::remove_file(&file).unwrap();
        fs::create_dir(directory.path().join("db")).unwrap();
        fs::write(directory.path().join("db/CURRENT"), "").unwrap();
        assert!(matches!(DataDir::open(directory.path()), Err(DataDirError::Lost { .. })));
    }
}
