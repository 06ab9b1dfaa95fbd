//! A mount namespace with shared mounts, for tests of Linux containers.
//!
//! systemd makes all mounts shared, so a container's mounts can propagate to the host. Containers and many CI machines have private
//! mounts, which would hide such faults.

use std::{
    env, fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::Path,
};

use rustix::{
    fs::{CWD, FileType, Mode, mknodat},
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change, mount_move},
    thread::{UnshareFlags, unshare_unsafe},
};

/// Set for child processes, so that a test binary that executes itself stays in its parent's namespace.
const ENTERED: &str = "CORACLE_TEST_MOUNT_NAMESPACE";

/// Moves this process into a new mount namespace with a copy of `/dev`. Its mounts are shared with the namespaces that are created
/// from it, and not with the machine's. Does nothing without root.
///
/// # Panics
/// Panics if the namespace is created but cannot be set up.
///
/// # Safety
/// The process must be single-threaded, as it is in an `.init_array` function.
pub unsafe fn enter_shared_mount_namespace() {
    if env::var_os(ENTERED).is_some() {
        return;
    }

    // SAFETY: no other thread reads the environment, and the descriptor table is not unshared.
    let unshared = unsafe {
        env::set_var(ENTERED, "1");
        unshare_unsafe(UnshareFlags::NEWNS)
    };
    if unshared.is_err() {
        return;
    }

    // Leave the machine's peer groups before mounting anything.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("make all mounts private");
    replace_dev().expect("replace /dev");
    mount_change("/", MountPropagationFlags::SHARED | MountPropagationFlags::REC).expect("make all mounts shared");
}

/// A container that mounts `/dev` creates mount points in it, which must not appear in the machine's.
fn replace_dev() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    mount("dev", dir.path(), "tmpfs", MountFlags::empty(), c"mode=755")?;
    copy_devices(Path::new("/dev"), dir.path())?;
    Ok(mount_move(dir.path(), "/dev")?)
}

/// Copies device nodes, directories and symlinks, and bind-mounts other filesystems, such as `/dev/pts`.
fn copy_devices(from: &Path, to: &Path) -> io::Result<()> {
    let filesystem = fs::metadata(from)?.dev();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let metadata = entry.metadata()?;

        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Symlink => symlink(fs::read_link(&source)?, &target)?,
            FileType::Directory => {
                fs::create_dir(&target)?;
                if metadata.dev() == filesystem {
                    copy_devices(&source, &target)?;
                } else {
                    mount_bind_recursive(&source, &target)?;
                }
            }
            kind @ (FileType::CharacterDevice | FileType::BlockDevice) => {
                if mknodat(CWD, &target, kind, Mode::empty(), metadata.rdev()).is_ok() {
                    chown(&target, Some(metadata.uid()), Some(metadata.gid()))?;
                    fs::set_permissions(&target, fs::Permissions::from_mode(metadata.mode()))?;
                } else {
                    // `mknod` is not permitted in a user namespace.
                    fs::write(&target, "")?;
                    mount_bind_recursive(&source, &target)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}
