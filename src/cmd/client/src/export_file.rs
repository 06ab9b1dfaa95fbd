//! The SQLite file of an export, which appears only when it is complete.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use cli_base::CliError;
use tempfile::NamedTempFile;

/// A hidden file beside the target, with mode 0600. Dropping it deletes the file.
pub struct ExportFile {
    partial: NamedTempFile,
    target: PathBuf,
}

impl ExportFile {
    /// Fails if `target` exists, or a journal that SQLite would apply to it.
    pub fn create(target: &Path) -> Result<Self, CliError> {
        if let Some(existing) = [target.to_owned()].into_iter().chain(journals(target)).find(|path| path.exists()) {
            return Err(CliError::file(&existing)(io::Error::other("the file already exists")));
        }

        let partial = NamedTempFile::new_in(target.parent().unwrap_or(target)).map_err(CliError::file(target))?;
        Ok(Self { partial, target: target.to_owned() })
    }

    /// The temporary path.
    pub fn path(&self) -> &Path {
        self.partial.path()
    }

    /// The open file.
    pub fn file(&self) -> &File {
        self.partial.as_file()
    }

    /// Makes the file durable under the target's name. It never replaces a file.
    pub fn persist(self) -> Result<(), CliError> {
        let dir = self.path().with_file_name(".");
        self.file().sync_all().map_err(CliError::file(&self.target))?;
        self.partial.persist_noclobber(&self.target).map_err(|failure| CliError::file(&self.target)(failure.error))?;
        fs_utils::files::sync_dir(&dir).map_err(CliError::file(&dir))
    }
}

/// Returns the directory for temporary copies of databases. Unlike `/tmp`, `/var/tmp` is not in memory.
pub fn temp_dir() -> PathBuf {
    if cfg!(windows) {
        return std::env::temp_dir();
    }
    std::env::var_os("TMPDIR").map_or("/var/tmp".into(), PathBuf::from)
}

/// Returns the paths of a database's write-ahead log and rollback journal.
pub fn journals(database: &Path) -> [PathBuf; 2] {
    ["-wal", "-journal"].map(|suffix| {
        let mut path = database.as_os_str().to_owned();
        path.push(suffix);
        path.into()
    })
}
