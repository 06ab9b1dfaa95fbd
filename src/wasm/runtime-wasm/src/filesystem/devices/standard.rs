//! `/dev/null`, `/dev/zero`, `/dev/random` and `/dev/urandom`, which every container has.
//!
//! Each has a placeholder for listings and `stat`. A guest's `open` of exactly such a path is redirected to the host's
//! directory.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use rustix::fs::{Mode, OFlags};
use wasmtime_wasi::{
    FsPerms, OpenMode,
    filesystem::{Descriptor, Dir},
};

use crate::filesystem::{DEV, Filesystem};

pub(in crate::filesystem) const DEVICES: [&str; 4] = ["null", "zero", "random", "urandom"];
const MAJOR: u32 = 1;
const MINORS: [u32; 4] = [3, 5, 8, 9];

/// Returns whether these are the numbers of a standard device.
pub(super) fn contains(major: u32, minor: u32) -> bool {
    major == MAJOR && MINORS.contains(&minor)
}

/// Opens a directory of the host, in which wasmtime can open a standard device. The guest must never get it.
pub(crate) fn host_dir(path: &str) -> io::Result<Descriptor> {
    // Landlock may deny reading the directory.
    let dir = rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(Descriptor::Dir(Dir::new(File::from(dir), FsPerms::ReadWrite, OpenMode::all(), false)))
}

impl Filesystem {
    /// If `path` in the guest's `dir` names a device, returns the [`host_dir`] to open it in.
    pub(in crate::filesystem) fn device_dir(&self, dir: &File, path: &str) -> Option<Descriptor> {
        let (parent, name) = path.strip_prefix("dev/").map_or((DEV, path), |name| ("/", name));
        if !DEVICES.contains(&name) {
            return None;
        }

        let device = Path::new(DEV).join(name);
        let (preopen, relative) = self.preopen_of(Path::new(parent));
        let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let is_device = preopen.private
            && self.file_mount(&device).is_none()
            && identity(fs::symlink_metadata(preopen.mount.host.join(relative)).ok()?)
                == identity(dir.metadata().ok()?)
            && fs::symlink_metadata(device).ok()?.file_type().is_char_device();

        if is_device { host_dir(parent).ok() } else { None }
    }
}
