//! Network namespace handles.
//!
//! A socket, thread or process stays in the network namespace of the thread that created it. [`Namespace::enter`]
//! therefore moves the calling thread only for the creation.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    panic::resume_unwind,
    path::Path,
    thread,
};

use fs_utils::ignore_not_found;
use netlink::rtnetlink::{self, LOOPBACK_INDEX};
use nix::{
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    sys::{
        signal::{Signal, kill},
        statfs::{FsType, fstatfs},
        wait::waitpid,
    },
    unistd::Pid,
};

const NSFS_MAGIC: FsType = FsType(0x6e73_6673);

/// A network namespace. It exists as long as a handle, process, socket or bind mount refers to it. The kernel then
/// deletes its veth pairs, and with them the host's routes to it.
#[derive(Debug)]
pub struct Namespace(File);

impl Namespace {
    /// Creates a namespace that has only a loopback link, which is up.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`.
    pub fn new() -> io::Result<Self> {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            rtnetlink::execute([rtnetlink::set_up(LOOPBACK_INDEX)])?;
            Self::current()
        };
        thread::scope(|scope| {
            let creator = thread::Builder::new().name("netns-create".to_owned()).spawn_scoped(scope, create)?;
            creator.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Like [`Self::new`], but owned by a new user namespace that maps its UIDs and GIDs, from 0, to `host_ids`.
    ///
    /// # Errors
    /// Fails if user namespaces are disabled, or the process may not map the IDs.
    pub fn with_user_namespace(host_ids: &Range<u32>) -> io::Result<Self> {
        let namespace = with_child_in_new_namespaces(|pid| {
            let mapping = format!("0 {} {}", host_ids.start, host_ids.len());
            for file in ["uid_map", "gid_map"] {
                fs::write(format!("/proc/{pid}/{file}"), &mapping)?;
            }
            Self::of_process(pid)
        })?;

        namespace.enter(|| rtnetlink::execute([rtnetlink::set_up(LOOPBACK_INDEX)]))??;
        Ok(namespace)
    }

    /// Opens the namespace of the process `pid`.
    ///
    /// # Errors
    /// Fails if the process does not exist or belongs to another user.
    pub fn of_process(pid: i32) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/ns/net")).map(Self)
    }

    /// Opens a namespace that was [mounted](Self::mount) at `path`.
    ///
    /// # Errors
    /// Fails if none is mounted there, as after a reboot.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        if fstatfs(&file)?.filesystem_type() != NSFS_MAGIC {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self(file))
    }

    /// Bind-mounts the namespace on a new file at `path`, so that it outlives this process.
    ///
    /// # Errors
    /// Fails if the file cannot be created or mounted on.
    pub fn mount(&self, path: &Path) -> io::Result<()> {
        File::create(path)?;
        let source = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        Ok(mount(Some(source.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    }

    /// Undoes [`Self::mount`]. Succeeds if `path` does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn unmount(path: &Path) -> io::Result<()> {
        // Nothing is mounted after a reboot.
        let _ = umount2(path, MntFlags::MNT_DETACH);
        ignore_not_found(fs::remove_file(path))
    }

    /// Opens the user namespace that owns this one.
    ///
    /// # Errors
    /// Fails if that is an ancestor of the caller's user namespace.
    pub fn user_namespace(&self) -> io::Result<OwnedFd> {
        // SAFETY: the ioctl takes only the descriptor, which is open.
        let owner = unsafe { libc::ioctl(self.0.as_raw_fd(), libc::NS_GET_USERNS) };
        if owner < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the ioctl returned a new descriptor that nothing else owns.
        Ok(unsafe { OwnedFd::from_raw_fd(owner) })
    }

    /// Calls `work` with the current thread in this namespace, which costs a few microseconds. Threads that `work`
    /// starts stay in the namespace, so it must not use a thread pool.
    ///
    /// # Errors
    /// Fails if the thread may not enter this namespace, or could not return from it.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        let original = Self::current()?;
        // Root in a user namespace may be allowed to leave its network namespace but not to return.
        setns(&original, CloneFlags::CLONE_NEWNET)?;
        setns(self, CloneFlags::CLONE_NEWNET)?;

        let _restore = RestoreOnDrop(original);
        Ok(work())
    }

    fn current() -> io::Result<Self> {
        File::open("/proc/thread-self/ns/net").map(Self)
    }
}

impl From<OwnedFd> for Namespace {
    fn from(fd: OwnedFd) -> Self {
        Self(fd.into())
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Returns the current thread to a namespace.
struct RestoreOnDrop(Namespace);

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        // The permission was checked, so only a failed kernel allocation gets here. A thread left behind would create
        // the sockets of other Pods in the wrong namespace.
        if let Err(error) = setns(&self.0, CloneFlags::CLONE_NEWNET) {
            tracing::error!(%error, "failed to leave a Pod's network namespace; aborting");
            std::process::abort();
        }
    }
}

/// Calls `work` with the PID of an idle child in new user and network namespaces. A thread cannot have its own user
/// namespace.
fn with_child_in_new_namespaces<T>(work: impl FnOnce(i32) -> io::Result<T>) -> io::Result<T> {
    let parent = std::process::id().cast_signed();
    let flags = libc::CLONE_NEWUSER | libc::CLONE_NEWNET | libc::SIGCHLD;
    // SAFETY: the child does not use its copy of this process's memory, which other threads may have left inconsistent.
    let child = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    if child == 0 {
        // SAFETY: these are plain syscalls. The child exits with its parent.
        unsafe {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            while libc::getppid() == parent {
                libc::pause();
            }
            libc::_exit(0)
        }
    }

    let child = i32::try_from(child).ok().filter(|child| *child > 0).ok_or_else(io::Error::last_os_error)?;
    let result = work(child);
    // The PID cannot be reused before the child is reaped here.
    kill(Pid::from_raw(child), Signal::SIGKILL)?;
    waitpid(Pid::from_raw(child), None)?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_returns_from_a_namespace_even_after_a_panic() {
        test_support::require_root!();
        let current = || fs::read_link("/proc/thread-self/ns/net").expect("a namespace link");
        let original = current();
        let namespace = Namespace::new().expect("a namespace");

        assert_ne!(namespace.enter(current).expect("entering succeeds"), original);
        assert_eq!(current(), original);

        assert!(std::panic::catch_unwind(|| namespace.enter(|| resume_unwind(Box::new(())))).is_err());
        assert_eq!(current(), original);
    }
}
