//! Attaches host paths to the mount namespace of a running worker.

use std::path::{Path, PathBuf};

use crate::Error;

/// The access that a worker has to an attached path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Files cannot be changed. A device can still be opened for writing, so this is the access for devices.
    ReadOnly,
    /// As on the host.
    ReadWrite,
}

/// The mounts of one worker, as its privileged parent controls them. Clones share them.
#[derive(Debug, Clone)]
pub struct MountView(());

/// A reference to an attached path. It holds no descriptor. Dropping the last one of a path detaches it, and open files stay usable.
#[derive(Debug)]
#[must_use = "dropping it detaches the path"]
pub struct Attachment(());

impl MountView {
    /// Opens the view of the child `pid`, once that has reported [`crate::Layers::mount_namespace`].
    ///
    /// # Errors
    /// Fails if the process has exited or is not a confined worker.
    pub fn open(_pid: u32) -> Result<Self, Error> {
        Ok(Self(()))
    }

    /// Makes the directory, file or device at the absolute `host` path visible to the worker at [`Self::path_of`], with its submounts.
    ///
    /// Symlinks in `host` are followed, so no worker may be able to write to a directory on the way. Pass a path below such a directory as
    /// a [subPath](mount_utils::subpath), which cannot leave it. A path has the widest access of its references and of those of its parents.
    /// If the host has replaced the file, as for a device that was plugged in again, attaching it again shows the new one.
    ///
    /// This blocks for about 100 µs, or for as long as a remote filesystem does.
    ///
    /// # Errors
    /// Fails if the path is missing or cannot be mounted.
    pub fn attach(&self, host: &Path, _access: Access) -> Result<Attachment, Error> {
        Err(Error::Path { action: "attach", path: host.to_owned(), source: std::io::ErrorKind::Unsupported.into() })
    }

    /// Returns the path at which a worker sees `host`. That is `host` itself, except for `/`, which cannot be covered.
    pub fn path_of(host: &Path) -> PathBuf {
        host.to_owned()
    }
}
