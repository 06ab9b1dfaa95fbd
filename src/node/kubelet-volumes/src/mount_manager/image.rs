//! Local volumes with an enforced size: an ext4 image on a loop device.
//!
//! Unlike project quotas, this needs nothing of the host's filesystem. The image is allocated in full, so the volume
//! stays writable when the node's disk fills.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown},
    path::Path,
};

use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
    ignore_not_found,
};
use rustix::fs::{FallocateFlags, fallocate, major, minor};

use super::{
    Error,
    host::{self, MOUNT, Program},
};
use crate::STAGING_EXTENSION;

const MKFS: Program = Program { name: "mkfs.ext4", package: "e2fsprogs" };
const RESIZE2FS: Program = Program { name: "resize2fs", package: "e2fsprogs" };
const LOSETUP: Program = Program { name: "losetup", package: "util-linux" };

/// No blocks are reserved for root. Discards and lazy initialization would punch holes in the image.
const MKFS_OPTIONS: [&str; 8] =
    ["-q", "-F", "-m", "0", "-b", "4096", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0"];

/// Mounts the image at `staging`, creating it with a size of `bytes` if it does not exist.
///
/// A snapshot has the files of an image that was mounted. They are restored into a directory beside it, and moved in
/// here.
pub(super) async fn stage(image: &Path, bytes: u64, staging: &Path, budget: DiskBudget) -> Result<(), Error> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::NotRoot);
    }

    let restored = image.with_extension("");
    host::create_dir(staging).await?;
    if !host::blocking("inspect", image, Path::try_exists).await? {
        // The image gets its name only when it is complete, so an existing one is never formatted.
        let new = image.with_extension(STAGING_EXTENSION);
        discard(&new, staging).await?;
        if let Err(error) = create(&new, &restored, bytes, staging, budget).await {
            discard(&new, staging).await?;
            return Err(error);
        }

        host::blocking("create", image, move |image| {
            fs::rename(new, image)?;
            File::open(image.parent().unwrap_or(image))?.sync_all()
        })
        .await?;
    }

    host::blocking("delete", &restored, |dir| ignore_not_found(fs::remove_dir_all(dir))).await?;
    mount(image, staging).await
}

pub(super) async fn publish(staging: &Path, target: &Path) -> Result<(), Error> {
    if host::is_mounted(target).await? {
        return Ok(());
    }

    host::create_dir(target).await?;
    let staging = staging.to_owned();
    host::blocking("mount", target, move |target| Ok(rustix::mount::mount_bind(staging, target)?)).await
}

/// Grows a mounted image to `bytes`. An online resize is journaled, so it survives a power loss.
pub(super) async fn expand(image: &Path, bytes: u64, mount_point: &Path, budget: DiskBudget) -> Result<(), Error> {
    let device = host::blocking("find the loop device of", mount_point, |mount_point| {
        let number = mount_point.metadata()?.dev();
        let sysfs = fs::canonicalize(format!("/sys/dev/block/{}:{}", major(number), minor(number)))?;
        // If the image were not mounted, this would be the node's own disk.
        let name = sysfs.file_name().filter(|_| sysfs.join("loop").exists()).ok_or(io::ErrorKind::NotFound)?;
        Ok(Path::new("/dev").join(name))
    })
    .await?;

    allocate(image, bytes, budget).await?;
    LOSETUP.run(&["-c".as_ref(), device.as_ref()]).await?;
    RESIZE2FS.run(&[device.as_ref()]).await
}

async fn create(image: &Path, restored: &Path, bytes: u64, staging: &Path, budget: DiskBudget) -> Result<(), Error> {
    allocate(image, bytes, budget).await?;
    let mut arguments = Vec::from(MKFS_OPTIONS.map(OsStr::new));
    let restored_root =
        host::blocking("inspect", restored, |dir| dir.try_exists()?.then(|| dir.metadata()).transpose()).await?;
    if restored_root.is_some() {
        arguments.extend(["-d".as_ref(), restored.as_os_str()]);
    }
    arguments.push(image.as_ref());
    MKFS.run(&arguments).await?;
    // mkfs zeroes blocks by punching holes on some filesystems.
    allocate(image, bytes, budget).await?;

    // Like a directory volume, it starts empty and writable by all. Databases reject a data directory with
    // `lost+found`.
    mount(image, staging).await?;
    host::blocking("initialize", staging, move |root| {
        let lost_found = root.join("lost+found");
        if fs::read_dir(&lost_found)?.next().is_none() {
            fs::remove_dir(lost_found)?;
        }
        let (uid, gid, mode) = restored_root.map_or((0, 0, 0o777), |dir| (dir.uid(), dir.gid(), dir.mode()));
        chown(root, Some(uid), Some(gid))?;
        fs::set_permissions(root, Permissions::from_mode(mode))?;
        Ok(rustix::fs::syncfs(File::open(root)?)?)
    })
    .await
}

async fn discard(image: &Path, staging: &Path) -> Result<(), Error> {
    host::unmount(staging).await?;
    host::blocking("delete", image, |image| ignore_not_found(fs::remove_file(image))).await
}

async fn mount(image: &Path, staging: &Path) -> Result<(), Error> {
    if host::is_mounted(staging).await? {
        return Ok(());
    }

    // `mount` reuses a loop device that the image still has, so the filesystem never has two superblocks.
    let options = ["-t", "ext4", "-o", "loop,noinit_itable"].map(OsStr::new);
    MOUNT.run(&[&options[..], &[image.as_ref(), staging.as_ref()]].concat()).await
}

async fn allocate(image: &Path, bytes: u64, budget: DiskBudget) -> Result<(), Error> {
    /// Two volumes must not both be granted the same free space.
    static ALLOCATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

    let granted = host::blocking("allocate", image, move |image| {
        let _allocating = ALLOCATING.lock();
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(image)?;
        let granted = budget.check(Writer::Image, Space::of_file(&file)?, bytes.saturating_sub(file.metadata()?.len()));
        if granted.is_ok() {
            fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
            file.sync_all()?;
        }
        Ok(granted)
    });
    Ok(granted.await??)
}
