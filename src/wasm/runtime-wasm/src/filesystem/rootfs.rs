//! Populates a container's private directories with the image's files, mount points, mounted files and devices.
//!
//! The image is copied before any guest has access. A durable root has its files already, and other containers can change it at any time,
//! so the remaining steps follow no symlink.

use std::{
    ffi::OsStr,
    fs, io,
    os::{
        fd::OwnedFd,
        unix::fs::{PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use disk_quota::{DiskQuota, Position, Purpose};
use fs_utils::{
    confined_dir::{Symlinks, proc_fd_path, read_regular_file},
    ignore_not_found,
};
use runtime_ipc::deferred_files::create_file;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags};

use super::{DEV, Device, Filesystem, HOSTS, Mount, MountError, Preopen, TMP, devices::standard, with_source};

/// The file beside the private directories that marks them as complete.
const POPULATED: &str = "populated";
/// More than a ConfigMap or a Secret can hold.
const COPY_BYTES_MAX: u64 = 2 << 20;

/// Leaves the files of a container that an earlier runtime has run.
pub(super) fn populate_once(filesystem: &Filesystem) -> Result<(), MountError> {
    let private = filesystem.preopens.iter().find(|preopen| preopen.private);
    if let Some(preopen) = private {
        filesystem.supervisor.create_dir().map_err(prepare_error("create", &preopen.mount.host))?;
    }
    let Some(marker) =
        private.filter(|_| !filesystem.has_durable_root).map(|preopen| preopen.mount.host.with_file_name(POPULATED))
    else {
        return populate(filesystem);
    };
    if marker.exists() {
        return Ok(());
    }

    populate(filesystem)?;
    fs::write(&marker, "").map_err(prepare_error("create", &marker))
}

/// Opens a directory that needs no disk. It is deleted, so it stays empty.
pub(super) fn empty_dir() -> io::Result<OwnedFd> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let path = format!("/dev/shm/coracle-{}-{}", std::process::id(), COUNTER.fetch_add(1, Ordering::Relaxed));

    fs::create_dir(&path)?;
    let dir = fs::File::open(&path);
    fs::remove_dir(&path)?;
    Ok(dir?.into())
}

fn populate(filesystem: &Filesystem) -> Result<(), MountError> {
    if !filesystem.has_durable_root {
        copy_image(filesystem)?;
    }

    // A mount point makes the mount appear in a listing of its parent.
    for mount_point in filesystem.preopens.iter().map(Preopen::name) {
        let Some((parent, name)) = mount_point.parent().zip(mount_point.file_name()) else { continue };
        if let (preopen, relative) = filesystem.preopen_of(parent)
            && preopen.private
        {
            create_dirs(preopen, &relative.join(name))?;
        }
    }

    if let (preopen, relative) = filesystem.preopen_of(Path::new(TMP))
        && preopen.private
    {
        let tmp = create_dirs(preopen, relative)?;
        let shared = fs::Permissions::from_mode(0o1777);
        fs::set_permissions(proc_fd_path(&tmp), shared).map_err(prepare_error("chmod", Path::new(TMP)))?;
    }

    if let (preopen, relative) = filesystem.preopen_of(Path::new(DEV))
        && preopen.private
    {
        let dev = create_dirs(preopen, relative)?;
        for name in standard::DEVICES {
            // The image may have the entry already, and the device opens without one.
            let _ = create_socket_node(&proc_fd_path(&dev).join(name));
        }
    }

    for mount in &filesystem.file_mounts {
        if let Some(content) = filesystem.deferred.file(Path::new(&mount.container)) {
            create_file(&mount.host, content).map_err(prepare_error("create", &mount.host))?;
        }
        mount_file(filesystem, mount)?;
    }
    for device in &filesystem.devices {
        create_placeholder(filesystem, device)?;
    }

    let (preopen, relative) = filesystem.preopen_of(&filesystem.working_dir);
    if preopen.private || !preopen.mount.read_only {
        // Most guests run without their working directory, and the others report the missing files themselves.
        let dir = filesystem.request_volume(preopen).and_then(|()| preopen.open(Symlinks::InRoot));
        let _ = dir.and_then(|dir| dir.create_dir_all(relative, 0o755));
    }
    Ok(())
}

fn copy_image(filesystem: &Filesystem) -> Result<(), MountError> {
    for preopen in filesystem.preopens.iter().filter(|preopen| preopen.private) {
        let dir = &preopen.mount.host;
        // An earlier attempt may have failed halfway.
        ignore_not_found(fs::remove_dir_all(dir)).map_err(prepare_error("remove", dir))?;
        fs::create_dir_all(dir).map_err(prepare_error("create", dir))?;
    }

    let root = &filesystem.preopens[0];
    match filesystem.image_files.as_deref().filter(|_| root.private) {
        Some(image) => copy_tree(image, &root.mount.host, &filesystem.quota),
        None => Ok(()),
    }
}

fn mount_file(filesystem: &Filesystem, mount: &Mount) -> Result<(), MountError> {
    let (preopen, relative) = filesystem.preopen_of(Path::new(&mount.container));
    if !preopen.private {
        // The resolver reads this file from its source, so the guest does not need it.
        if mount.container == HOSTS || has_copy(preopen, relative, mount).unwrap_or(false) {
            return Ok(());
        }
        let container = mount.container.clone();
        let parent = preopen.mount.container.clone();
        return Err(MountError::FileInMount { container, parent });
    }

    let Some((parent, name)) = relative.parent().zip(relative.file_name()) else {
        let host = mount.host.clone();
        let container = mount.container.clone();
        return Err(MountError::Source { host, container, source: io::ErrorKind::NotADirectory.into() });
    };
    let create = |target: &Path| {
        with_source(&mount.host, |source| link_or_copy(source, target, mount.read_only, &filesystem.quota))
    };
    replace(&create_dirs(preopen, parent)?, name, create)
        .map_err(prepare_error("mount a file at", Path::new(&mount.container)))
}

/// Another container with the same root may create the entry first.
fn replace(dir: &OwnedFd, name: &OsStr, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let target = proc_fd_path(dir).join(name);
    ignore_not_found(fs::remove_file(&target))?;
    match create(&target) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// Returns whether a read-only volume has the content of a read-only file mount at its mount point. The kubelet puts it
/// there if it writes both volumes.
fn has_copy(volume: &Preopen, relative: &Path, mount: &Mount) -> io::Result<bool> {
    if !volume.mount.read_only || !mount.read_only {
        return Ok(false);
    }

    let source = with_source(&mount.host, |source| read_regular_file(source, COPY_BYTES_MAX))?;
    let mount_point = volume.open(Symlinks::Beneath)?.open_at(relative, OFlags::PATH)?;
    let copy = read_regular_file(&proc_fd_path(&mount_point), COPY_BYTES_MAX)?;
    Ok((source.len() as u64) < COPY_BYTES_MAX && source == copy)
}

fn create_placeholder(filesystem: &Filesystem, device: &Device) -> Result<(), MountError> {
    let (preopen, relative) = filesystem.preopen_of(Path::new(&device.container));
    if !preopen.private {
        if filesystem.volume_has_node(device) {
            return Ok(());
        }
        let container = device.container.clone();
        let parent = preopen.mount.container.clone();
        return Err(MountError::FileInMount { container, parent });
    }

    let parent = create_dirs(preopen, relative.parent().unwrap_or(relative))?;
    replace(&parent, relative.file_name().unwrap_or_default(), create_socket_node)
        .map_err(prepare_error("add a device at", Path::new(&device.container)))
}

fn create_socket_node(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::mknodat(CWD, path, FileType::Socket, Mode::RUSR | Mode::WUSR, 0)?)
}

/// A hard link lets the host see the guest's writes. WASI has no per-file permissions, so a read-only file is copied,
/// and so is a file on another file system.
fn link_or_copy(source: &Path, target: &Path, read_only: bool, quota: &DiskQuota) -> io::Result<()> {
    // Opening a FIFO would block.
    if !fs::metadata(source)?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the source is not a regular file or directory"));
    }

    if read_only || rustix::fs::linkat(CWD, source, CWD, target, AtFlags::SYMLINK_FOLLOW).is_err() {
        copy_file(source, target, quota)?;
    }
    Ok(())
}

/// Creates and opens `relative` in a preopen. Symlinks on the way are replaced, since they could lead to the host's files.
fn create_dirs(preopen: &Preopen, relative: &Path) -> Result<OwnedFd, MountError> {
    let create = || {
        let root = preopen.open(Symlinks::Reject)?;
        let mut dir = root.create_dir_all(Path::new(""), 0o755)?;
        let mut path = PathBuf::new();
        for name in relative {
            let entry = proc_fd_path(&dir).join(name);
            if fs::symlink_metadata(&entry).is_ok_and(|metadata| !metadata.is_dir()) {
                fs::remove_file(&entry)?;
            }
            path.push(name);
            dir = root.create_dir_all(&path, 0o755)?;
        }
        Ok(dir)
    };
    create().map_err(prepare_error("create", &preopen.mount.host.join(relative)))
}

/// Copies a tree into an empty directory, without following symlinks.
fn copy_tree(from: &Path, to: &Path, quota: &DiskQuota) -> Result<(), MountError> {
    for entry in walkdir::WalkDir::new(from).min_depth(1) {
        let entry = entry.map_err(|error| prepare_error("read", from)(error.into()))?;
        let source = entry.path();
        let target = to.join(source.strip_prefix(from).expect("a walk stays below its root"));

        if entry.file_type().is_dir() {
            fs::create_dir(&target).map_err(prepare_error("create", &target))?;
        } else if entry.file_type().is_symlink() {
            fs::read_link(source).and_then(|link| symlink(link, &target)).map_err(prepare_error("copy", source))?;
        } else if entry.file_type().is_file() {
            copy_file(source, &target, quota).map_err(prepare_error("copy", source))?;
        }
    }
    Ok(())
}

fn copy_file(source: &Path, target: &Path, quota: &DiskQuota) -> io::Result<()> {
    let mut source = fs::File::open(source)?;
    let metadata = source.metadata()?;
    let mut target = fs::File::create_new(target)?;

    let length = usize::try_from(metadata.len()).unwrap_or(usize::MAX);
    let _reservation = quota.reserve_write(&target, Position::End, length, Purpose::Essential)?;
    io::copy(&mut source, &mut target)?;
    target.set_permissions(metadata.permissions())
}

fn prepare_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MountError {
    move |source| MountError::Prepare { action, path: path.to_owned(), source }
}
