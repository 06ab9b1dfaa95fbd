//! Container root file systems: an overlay of the image's layers and a writable layer.
//!
//! ```text
//!   DIR/rootfs/     the mount point
//!       upper/      the container's writable layer
//!       work/       the overlayfs work directory
//!       layers      the path of the symlink in ROOT/roots that points to this file, then the layers in use;
//!                   garbage collection finds the file through that symlink
//! ```

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io,
    os::{
        fd::BorrowedFd,
        unix::{
            ffi::OsStrExt,
            fs::{PermissionsExt, chown, symlink},
        },
    },
    path::{Path, PathBuf},
};

use fs_utils::{
    confined_dir::{ConfinedDir, Symlinks, proc_fd_path, read_regular_file},
    ignore_not_found,
};
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use oci::Digest;
use rustix::fs::OFlags;

use crate::{
    ImageError, LinuxImage, Store,
    overlay::{Durability, is_mounted, mount_idmapped, mount_overlay, mount_read_only},
};

/// The mount point in a container's directory.
const ROOTFS: &str = "rootfs";
/// The file in a container's directory that lists its layers.
const LAYER_LIST: &str = "layers";
/// `PATH_MAX`.
const LINK_BYTES_MAX: u64 = 4096;

/// The user namespace into which an image's files are ID-mapped.
#[derive(Debug, Clone, Copy)]
pub struct IdMapping<'a> {
    /// A file descriptor of the user namespace.
    pub users: BorrowedFd<'a>,
    /// The host UID and GID of the namespace's root user.
    pub root: u32,
}

impl Store {
    /// Mounts a container's root file system under `dir` and returns the mount point. `dir` belongs to the container
    /// and is created if needed. With `owners`, the files are ID-mapped into that user namespace.
    ///
    /// **Guarantees.** An existing mount is left alone, so the call can be repeated after a crash. The writable layer
    /// persists across mounts. The layers are protected from garbage collection, even if the image is removed, until
    /// [`Store::unmount_root`] is called or `dir` is removed. On failure nothing is mounted.
    ///
    /// **Caveats.** The mount is always writable so that mount points can be created in it. The OCI runtime makes it
    /// read-only afterwards if required. `fsync` in the container is a no-op: the writable layer does not survive a
    /// power loss, and neither does the container. Requires root.
    ///
    /// # Errors
    /// Fails if a layer is missing or the mount fails.
    pub fn mount_root(
        &self,
        image: &LinuxImage,
        dir: &Path,
        owners: Option<IdMapping<'_>>,
    ) -> Result<PathBuf, ImageError> {
        let [path, upper, work] = [ROOTFS, "upper", "work"].map(|name| dir.join(name));
        if is_mounted(&path).map_err(ImageError::io("stat", &path))? {
            return Ok(path);
        }
        Self::unmount_root(dir)?;

        // A `volatile` mount leaves a marker in the work directory that blocks the next mount.
        ignore_not_found(fs::remove_dir_all(&work)).map_err(ImageError::io("remove", &work))?;

        [&upper, &work].into_iter().try_for_each(|path| create_dir(path))?;
        self.mount_layers(image, dir, [&upper, &work], Durability::Volatile, owners)
    }

    /// Like [`Self::mount_root`], with a writable layer that outlives the container. Its `upper` and `work` directories must exist, and no
    /// other mount may use them.
    ///
    /// # Errors
    /// Fails if a layer is missing or the mount fails.
    pub fn mount_durable_root(
        &self,
        image: &LinuxImage,
        dir: &Path,
        [upper, work]: [&Path; 2],
        owners: Option<IdMapping<'_>>,
    ) -> Result<PathBuf, ImageError> {
        self.mount_layers(image, dir, [upper, work], Durability::Durable, owners)
    }

    /// Like [`Self::mount_root`], with the root file system that the container in `other_dir` has mounted from the same image.
    ///
    /// Two overlays with one upper directory would not see each other's file locks.
    ///
    /// # Errors
    /// Fails if the other container has released its root.
    pub fn share_root(&self, image: &LinuxImage, dir: &Path, other_dir: &Path) -> Result<PathBuf, ImageError> {
        let path = dir.join(ROOTFS);
        create_dir(&path)?;
        self.retain_layers(image, dir)?;

        let bind = || {
            mount(Some(&other_dir.join(ROOTFS)), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            if is_mounted(&path)? { Ok(()) } else { Err(io::Error::other("the other container has exited")) }
        };
        bind().map_err(ImageError::io("mount", &path))?;
        Ok(path)
    }

    /// Returns the unpacked layers of a Linux image, lowest first. There are none if the image is missing.
    pub fn layer_dirs(&self, reference: &str) -> Vec<PathBuf> {
        let image = self.status(reference).and_then(|record| self.linux_image(&record));
        image.map(|image| image.layers).unwrap_or_default()
    }

    fn mount_layers(
        &self,
        image: &LinuxImage,
        dir: &Path,
        [upper, work]: [&Path; 2],
        durability: Durability,
        owners: Option<IdMapping<'_>>,
    ) -> Result<PathBuf, ImageError> {
        let path = dir.join(ROOTFS);
        create_dir(&path)?;

        // The container's `/` takes its mode from the upper directory.
        fs::set_permissions(upper, Permissions::from_mode(0o755)).map_err(ImageError::io("chmod", upper))?;
        if let Some(IdMapping { root, .. }) = owners {
            chown(upper, Some(root), Some(root)).map_err(ImageError::io("chown", upper))?;
        }

        // Overlayfs requires at least one lower layer.
        let empty = self.config.root.join("empty");
        create_dir(&empty)?;
        let layers: Vec<&Path> = match image.layers.as_slice() {
            [] => vec![empty.as_path()],
            layers => layers.iter().map(PathBuf::as_path).collect(),
        };

        self.retain_layers(image, dir)?;
        let mount = || mount_overlay(&layers, [upper, work], durability, &path);
        let mounted = owners.map_or_else(mount, |owners| mount_idmapped(&layers, owners.users, &path, mount));
        mounted.map_err(|error| {
            // Report the mount error, not a cleanup error.
            let _ = Self::unmount_root(dir);
            ImageError::io("mount", &path)(error)
        })?;
        Ok(path)
    }

    /// Mounts an image's files read-only and `noexec` under `dir` for an image volume, and returns their path. `dir` is
    /// created if needed.
    ///
    /// Layers are protected and released as for [`Store::mount_root`]. The files of a Wasm image are not mounted: they
    /// live as long as the image and are always owned by the host's root.
    ///
    /// # Errors
    /// Fails if the image is missing or has no files, or the mount fails.
    pub fn mount_files(
        &self,
        reference: &str,
        dir: &Path,
        owners: Option<IdMapping<'_>>,
    ) -> Result<PathBuf, ImageError> {
        let record =
            self.usable(reference).ok_or_else(|| ImageError::NotFound { reference: reference.to_owned() })?.record;
        self.verify(reference, &record)?;
        let Some(image) = self.linux_image(&record) else {
            let problem = "contains only a Wasm binary and no files to mount".to_owned();
            let no_files = ImageError::Layout { image: reference.to_owned(), problem };
            return if record.has_files { Ok(self.files_dir(&record.id)) } else { Err(no_files) };
        };

        let path = dir.join(ROOTFS);
        let empty = self.config.root.join("empty");
        for path in [&path, &empty] {
            fs::create_dir_all(path).map_err(ImageError::io("create", path))?;
        }

        if image.layers.is_empty() {
            return Ok(empty);
        }
        self.retain_layers(&image, dir)?;

        // A read-only overlay requires at least two lower layers.
        let layers: Vec<&Path> = [&empty].into_iter().chain(&image.layers).map(PathBuf::as_path).collect();
        let mount = || mount_read_only(&layers, &path);
        let mounted = owners.map_or_else(mount, |owners| mount_idmapped(&layers, owners.users, &path, mount));
        mounted.map_err(ImageError::io("mount", &path))?;
        Ok(path)
    }

    /// Unmounts a container's root file system and releases its layers. Succeeds if nothing is mounted or `dir` does
    /// not exist. The writable layer stays until `dir` is removed.
    ///
    /// # Errors
    /// Fails if the unmount fails.
    pub fn unmount_root(dir: &Path) -> Result<(), ImageError> {
        let path = dir.join(ROOTFS);
        // Loop in case mounts are stacked.
        loop {
            let unmounted = match umount2(&path, MntFlags::UMOUNT_NOFOLLOW) {
                // The mount is in use or has submounts, so unmount lazily.
                Err(Errno::EBUSY) => umount2(&path, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH),
                other => other,
            };

            match unmounted {
                Ok(()) => {}
                Err(Errno::EINVAL | Errno::ENOENT | Errno::ENOTDIR) => break,
                // An unprivileged process cannot have mounted anything.
                Err(Errno::EPERM) if !rustix::process::geteuid().is_root() => break,
                Err(error) => return Err(ImageError::io("unmount", path)(error.into())),
            }
        }

        if let Some(link) = registered_link(dir) {
            // Garbage collection removes a dangling link.
            let _ = fs::remove_file(link);
        }

        match fs::remove_file(dir.join(LAYER_LIST)) {
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Err(ImageError::io("remove", dir.join(LAYER_LIST))(error))
            }
            _removed => Ok(()),
        }
    }

    /// Records that the container in `dir` uses the image's layers. Fails if one is missing.
    fn retain_layers(&self, image: &LinuxImage, dir: &Path) -> Result<(), ImageError> {
        // The index lock keeps garbage collection from removing layers meanwhile.
        let _index = self.index.lock();
        if let Some(missing) = image.layers.iter().find(|layer| !layer.is_dir()) {
            return Err(ImageError::Layout {
                image: image.record.tags.first().cloned().unwrap_or_else(|| image.record.id.to_string()),
                problem: format!("layer {} is missing; the image must be pulled again", missing.display()),
            });
        }
        self.roots.register(dir, &image.layers)
    }
}

fn create_dir(path: &Path) -> Result<(), ImageError> {
    fs::create_dir_all(path).map_err(ImageError::io("create", path))
}

/// Returns the symlink that points to the layer list in `dir`. The list is untrusted, because the worker of a Wasm container can write
/// to its directory.
fn registered_link(dir: &Path) -> Option<PathBuf> {
    let list = ConfinedDir::open(dir, Symlinks::Reject).ok()?.open_at(Path::new(LAYER_LIST), OFlags::PATH).ok()?;
    let list_path = proc_fd_path(&list);
    if !fs::metadata(&list_path).ok()?.is_file() {
        return None;
    }

    let start = read_regular_file(&list_path, LINK_BYTES_MAX).ok()?;
    let link = PathBuf::from(String::from_utf8_lossy(&start).lines().next()?);
    let target = std::path::absolute(dir.join(LAYER_LIST)).ok()?;
    (fs::read_link(&link).ok()? == target).then_some(link)
}

/// Garbage collection roots: tracks which layers containers use.
///
/// Each symlink here points to the layer list in a container's directory. A dangling link is ignored, so unmounting or
/// removing a container needs no access to the store.
#[derive(Debug)]
pub struct Roots {
    dir: PathBuf,
}

impl Roots {
    /// Opens the directory of symlinks, creating it if needed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open(dir: PathBuf) -> Result<Self, ImageError> {
        fs::create_dir_all(&dir).map_err(ImageError::io("create", &dir))?;
        Ok(Self { dir })
    }

    fn register(&self, container: &Path, layers: &[PathBuf]) -> Result<(), ImageError> {
        let used = std::path::absolute(container.join(LAYER_LIST)).map_err(ImageError::io("resolve", container))?;
        let link = self.dir.join(Digest::of(used.as_os_str().as_bytes()).hex());
        let names = layers.iter().filter_map(|layer| layer.file_name()?.to_str());
        let lines: Vec<&str> = link.to_str().into_iter().chain(names).collect();
        fs::write(&used, lines.join("\n")).map_err(ImageError::io("write", &used))?;
        match symlink(&used, &link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(ImageError::io("create", link)(error)),
            _exists => Ok(()),
        }
    }

    /// Returns the names of all layers in use. The set also contains the symlink paths from the lists' first lines.
    ///
    /// # Errors
    /// Fails if a list cannot be read, since the set would be incomplete.
    pub fn layers(&self) -> io::Result<BTreeSet<String>> {
        let mut used = BTreeSet::new();
        for link in fs::read_dir(&self.dir)? {
            let link = link?.path();
            match fs::read_to_string(&link) {
                Ok(names) => used.extend(names.lines().map(str::to_owned)),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                    fs::remove_file(&link)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(used)
    }
}

#[cfg(test)]
mod tests;
