//! A read-only handle to the `coracle` binary, for executing shims.
//!
//! While a shim's child enters a container, the container can briefly see its binary as `/proc/PID/exe`. A malicious
//! image could write through that link and overwrite the node's `coracle` (CVE-2019-5736). Shims therefore run from a
//! detached read-only overlay of the binary's directory, which costs nothing. If overlayfs is unavailable, they run
//! from a sealed memfd copy that is created once.

use std::{
    fs::File,
    io::{self, Seek, SeekFrom},
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{MemfdFlags, Mode, OFlags, SealFlags},
    mount::{FsMountFlags, FsOpenFlags, MountAttrFlags},
};

/// A binary that can be executed but not written.
#[derive(Debug)]
pub struct Executable(OwnedFd);

impl Executable {
    /// Opens `program` read-only. `empty` must be an empty directory.
    ///
    /// # Errors
    /// Fails if both the overlay and the memfd copy fail.
    pub fn new(program: &Path, empty: &Path) -> io::Result<Self> {
        match open_via_overlay(program, empty) {
            Ok(fd) => Ok(Self(fd)),
            Err(error) => {
                tracing::debug!(%error, "failed to mount a read-only overlay of the binary; copying it to a memfd");
                copy_to_memfd(program).map(Self)
            }
        }
    }

    /// Returns a path that this process and its children can execute.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }
}

fn open_via_overlay(program: &Path, empty: &Path) -> io::Result<OwnedFd> {
    // If the binary has been replaced, its path ends in " (deleted)" and the lookup fails.
    let program = program.canonicalize()?;
    let (Some(dir), Some(name)) = (program.parent(), program.file_name()) else {
        return Err(io::ErrorKind::InvalidFilename.into());
    };
    // The overlay would show the file under a bind mount.
    if mount_utils::mounts::is_mount_point(&program)? {
        return Err(io::Error::other("the binary is a mount point"));
    }

    let escaped = |path: &Path| path.to_string_lossy().replace('\\', "\\\\").replace(':', "\\:");
    let filesystem = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;

    // An overlay without an upper directory is read-only, and needs two lower directories.
    let layers = format!("{}:{}", escaped(dir), escaped(empty));
    rustix::mount::fsconfig_set_string(filesystem.as_fd(), "lowerdir", layers)?;
    rustix::mount::fsconfig_create(filesystem.as_fd())?;
    let attributes =
        MountAttrFlags::MOUNT_ATTR_RDONLY | MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let mounted = rustix::mount::fsmount(filesystem.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    Ok(rustix::fs::openat(&mounted, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

fn copy_to_memfd(program: &Path) -> io::Result<OwnedFd> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut copy = File::from(rustix::fs::memfd_create("coracle", flags)?);
    io::copy(&mut File::open(program)?, &mut copy)?;
    copy.seek(SeekFrom::Start(0))?;
    rustix::fs::fcntl_add_seals(&copy, SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    // Reopen without write access, because executing a file that is open for writing fails with ETXTBSY.
    let path = format!("/proc/self/fd/{}", copy.as_raw_fd());
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

#[cfg(test)]
mod tests {
    use std::{io::Write, process::Command};

    use super::*;

    #[test]
    fn executable_runs_but_is_not_writable() {
        // Overlayfs rejects lower directories that contain each other.
        let [dir, empty] = [0; 2].map(|_| tempfile::tempdir().expect("a temporary directory"));
        let program = dir.path().join("true:1");
        std::fs::copy("/bin/true", &program).expect("a program");

        // The original file is writable.
        File::options().write(true).open(&program).expect("the original is writable");
        let mut handles = vec![copy_to_memfd(&program).expect("a copy")];
        // Mounting requires root.
        handles.extend(open_via_overlay(&program, empty.path()));
        assert!(handles.len() == 2 || !test_support::check_root());

        for handle in handles.into_iter().map(Executable) {
            assert!(Command::new(handle.path()).status().expect("it runs").success());
            let written = File::options().write(true).open(handle.path()).and_then(|mut file| file.write_all(b"x"));
            assert!(written.is_err(), "it cannot be written");
        }
        std::fs::remove_file(&program).expect("removal succeeds");
        assert!(open_via_overlay(&program, empty.path()).is_err());
    }

    #[test]
    fn bind_mounted_executable_runs_instead_of_the_file_under_it() {
        test_support::require_root!();
        let [dir, empty] = [0; 2].map(|_| tempfile::tempdir().expect("a temporary directory"));
        let program = dir.path().join("program");
        std::fs::copy("/bin/false", &program).expect("a program");
        rustix::mount::mount_bind("/bin/true", &program).expect("a bind mount");

        let executable = Executable::new(&program, empty.path());
        mount_utils::mounts::unmount_under(dir.path()).expect("unmounting succeeds");
        let executable = executable.expect("it opens");
        assert!(Command::new(executable.path()).status().expect("it runs").success());
    }
}
