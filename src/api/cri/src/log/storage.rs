//! Creates, rotates and removes the files of a log.
//!
//! The kubelet and log collectors read a log's directory as root, so an untrusted writer must not be able to put a symlink or a FIFO
//! there. It gets only the open file, from a [`Storage`] that forwards each call to a trusted process.

use std::{
    fmt,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::SharedClock;
use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
    ignore_not_found, untrusted,
};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::rotation::{self, Limits};

/// As with containerd, other users cannot read a log even if its directory is public.
const FILE_MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o755;
const APPEND: OFlags = OFlags::WRONLY.union(OFlags::APPEND);

/// The operations on the directory of one log.
pub trait Storage: fmt::Debug + Send + Sync {
    /// Opens the current file for appending.
    ///
    /// # Errors
    /// Fails if the file is missing and is not or cannot be created.
    fn open(&self, create: Create) -> io::Result<Arc<File>>;

    /// Moves the current file away, and removes those beyond the limit.
    ///
    /// # Errors
    /// Fails, and keeps the current file, if old files cannot be removed or there is no space for a new one.
    fn rotate(&self) -> io::Result<()>;

    /// Removes the oldest rotated file.
    ///
    /// # Errors
    /// Fails if there is none.
    fn remove_oldest(&self) -> io::Result<()>;
}

/// The condition under which [`Storage::open`] creates a missing file and its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Create {
    /// The kubelet may have removed the Pod's directory.
    Never,
    /// The node's disk budget decides.
    WithinBudget,
    /// The kubelet expects the file to exist.
    Always,
}

/// A log whose directory this process can write to.
#[derive(Debug)]
pub struct LocalStorage {
    /// The current file.
    pub path: PathBuf,
    /// Set if the log rotates itself. Otherwise the rotated files belong to the kubelet.
    pub limits: Option<Limits>,
    /// Names the rotated files.
    pub clock: SharedClock,
}

impl Storage for LocalStorage {
    fn open(&self, create: Create) -> io::Result<Arc<File>> {
        let opened = match untrusted::open(&self.path, APPEND, 0) {
            Err(error) if error.kind() == ErrorKind::NotFound => match create {
                Create::Never => Err(error),
                Create::WithinBudget => check_create(&self.path).and_then(|()| open_or_create(&self.path)),
                Create::Always => open_or_create(&self.path),
            },
            opened => opened,
        };
        opened.map(Arc::new)
    }

    fn rotate(&self) -> io::Result<()> {
        let files_max = self.limits.ok_or(ErrorKind::Unsupported)?.files_max;
        rotation::remove_excess(&self.path, files_max.saturating_sub(1))?;
        check_create(&self.path)?;

        // The file is missing if an operator has removed it.
        ignore_not_found(match files_max {
            0 | 1 => fs::remove_file(&self.path),
            _ => rotation::rename(&self.path, &self.clock).map(drop),
        })
    }

    fn remove_oldest(&self) -> io::Result<()> {
        let rotated = if self.limits.is_some() { rotation::rotated_files(&self.path)? } else { Vec::new() };
        fs::remove_file(rotated.first().ok_or(ErrorKind::NotFound)?)
    }
}

/// Creates an empty log and its directory, unless the log exists.
///
/// # Errors
/// Fails if the file or its directory cannot be created, or is a symlink.
pub fn create(path: &Path) -> io::Result<()> {
    open_or_create(path).map(drop)
}

fn open_or_create(path: &Path) -> io::Result<File> {
    let open = || untrusted::open(path, APPEND | OFlags::CREATE, FILE_MODE);
    match (open(), path.parent()) {
        (Err(error), Some(dir)) if error.kind() == ErrorKind::NotFound => {
            DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)?;
            open()
        }
        (opened, _) => opened,
    }
}

/// Checks that the disk budget allows a file at `path`, whose directory need not exist.
fn check_create(path: &Path) -> io::Result<()> {
    let space = path.ancestors().skip(1).find_map(|dir| Space::of(dir).ok());
    Ok(space.map_or(Ok(()), |space| DiskBudget::default().check_create(Writer::Log, space))?)
}
