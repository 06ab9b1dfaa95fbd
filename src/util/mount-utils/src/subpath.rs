//! Safe `subPath` volume mounts: how the kubelet encodes them, and how a runtime opens them.
//!
//! Containers can write to their volumes, so one could replace a subPath with a symlink to host files after the kubelet
//! has checked it. A subPath is therefore never opened by path alone. Its host path marks where the volume ends, as in
//! `/the/volume/./sub/path`, and the rest is resolved confined to the volume. Other software sees an ordinary path to
//! the same location.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::{Component, Path, PathBuf},
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path};
use rustix::{
    fs::{FileType, OFlags, fstat},
    io::Errno,
    mount::mount_bind_recursive,
};

const MARKER: &[u8] = b"/./";

/// Returns the host path of a whole volume, normalized so that it contains no subPath marker.
pub fn volume_host_path(volume: &Path) -> PathBuf {
    volume.components().collect()
}

/// Returns the host path of `subpath` in `volume`, with the marker between them.
pub fn subpath_host_path(volume: &Path, subpath: &Path) -> PathBuf {
    let subpath = subpath.components().filter(|component| *component != Component::CurDir);
    volume_host_path(volume).join(".").join(subpath.collect::<PathBuf>())
}

/// Whether `host_path` contains the subPath marker.
pub fn is_subpath(host_path: &Path) -> bool {
    split(host_path).is_some()
}

/// Returns the volume that contains a subPath, or else `host_path` itself.
pub fn volume_of(host_path: &Path) -> &Path {
    split(host_path).map_or(host_path, |[volume, _]| volume)
}

/// Opens a subPath with `O_PATH`, for use with [`proc_fd_path`]. Returns `None` if `host_path` is not a subPath.
///
/// # Errors
/// Fails if the subPath does not exist or escapes its volume.
pub fn open_subpath(host_path: &Path) -> Option<io::Result<OwnedFd>> {
    let [volume, subpath] = split(host_path)?;
    let open = || match ConfinedDir::open(volume, Symlinks::Beneath)?.open_at(subpath, OFlags::PATH) {
        Err(Errno::XDEV) => Err(escape_error()),
        result => Ok(result?),
    };
    Some(open())
}

/// Bind-mounts the result of [`open_subpath`] at `target`, which is created and must not exist.
///
/// # Errors
/// Fails if the target cannot be created or the mount fails. Mounting requires root.
pub fn bind_subpath(subpath: &OwnedFd, target: &Path) -> io::Result<()> {
    if FileType::from_raw_mode(fstat(subpath)?.st_mode).is_dir() {
        fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    Ok(mount_bind_recursive(proc_fd_path(subpath), target)?)
}

/// Splits a host path at the marker into the volume and the subPath.
fn split(host_path: &Path) -> Option<[&Path; 2]> {
    let bytes = host_path.as_os_str().as_bytes();
    let marker = bytes.windows(MARKER.len()).position(|window| window == MARKER)?;
    Some([&bytes[..marker.max(1)], &bytes[marker + MARKER.len()..]].map(|path| Path::new(OsStr::from_bytes(path))))
}

/// The error for a subPath that escapes its volume.
pub fn escape_error() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "path escapes the volume")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn subpaths_are_recognized_and_confined_to_their_volume() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let volume = dir.path().canonicalize().expect("canonicalize").join("volume");
        fs::create_dir_all(volume.join("a/b")).expect("create dir");
        symlink("a/b", volume.join("near")).expect("create symlink");
        symlink("/etc", volume.join("out")).expect("create symlink");

        let resolve = |subpath: &str| {
            let opened = open_subpath(&subpath_host_path(&volume, Path::new(subpath))).expect("is a subPath");
            opened.map(|subpath| fs::read_link(proc_fd_path(&subpath)).expect("read link"))
        };
        for subpath in ["a/b", "./a/./b/", "near"] {
            assert_eq!(resolve(subpath).expect(subpath), volume.join("a/b"), "{subpath}");
        }

        assert_eq!(resolve("out").expect_err("rejected").to_string(), "path escapes the volume");
        assert!(resolve("none").is_err());

        // The host path also works as an ordinary path.
        assert!(subpath_host_path(&volume, Path::new("a/b")).is_dir());
        assert!(open_subpath(&volume_host_path(&volume.join("./a"))).is_none());
        let root = open_subpath(&subpath_host_path(Path::new("/"), Path::new("etc")))
            .expect("is a subPath")
            .expect("open succeeds");
        assert_eq!(fs::read_link(proc_fd_path(&root)).expect("read link"), Path::new("/etc"));
    }
}
