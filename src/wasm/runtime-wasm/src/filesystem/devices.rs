//! `/dev/null`, `/dev/zero`, `/dev/random` and `/dev/urandom`.
//!
//! Device nodes would need root, and files in every container. Instead, a guest's `open` of exactly such a path is redirected to
//! the host's directory. The devices do not appear in listings or to `stat`.

use std::{
    fs::{self, File},
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::Path,
};

use wasmtime_wasi::{
    FsPerms, OpenMode,
    filesystem::{Descriptor, Dir},
};

use super::{DEV, Filesystem};

const DEVICES: [&str; 4] = ["null", "zero", "random", "urandom"];

impl Filesystem {
    /// If `path` in the guest's `dir` names a device, returns the host's directory to open it in. The guest must never get that.
    pub(super) fn device_dir(&self, dir: &File, path: &str) -> Option<Descriptor> {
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

        if !is_device {
            return None;
        }

        let host_dir = File::open(parent).ok()?;
        Some(Descriptor::Dir(Dir::new(host_dir, FsPerms::ReadWrite, OpenMode::all(), false)))
    }
}
