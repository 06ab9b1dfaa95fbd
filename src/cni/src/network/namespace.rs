//! Network namespaces, and work done in them.
//!
//! A socket belongs for ever to the namespace of the thread that made it, and so does a process to that of the thread
//! that started it. So whoever wants either in a pod's network has it made by a thread that is there, and that does
//! nothing else: no thread of this process ever has to find its way back.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    panic::resume_unwind,
    path::Path,
    thread,
};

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

use super::link::{self, LOOPBACK};

const OWN: &str = "/proc/thread-self/ns/net";
/// What the kernel says of a file that stands for a namespace.
const NSFS_MAGIC: FsType = FsType(0x6e73_6673);

/// A network namespace. It is there as long as somebody has this handle, a process in it or a socket of it; with the
/// last of them the kernel takes away its addresses, its links, their other ends, and all routes that lead there.
#[derive(Debug)]
pub struct Namespace(File);

impl Namespace {
    /// A fresh one, with nothing but its loopback link.
    ///
    /// # Errors
    /// When this user may not make one.
    pub fn new() -> io::Result<Self> {
        in_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            link::ask(vec![link::up(LOOPBACK)])?;
            File::open(OWN).map(Self)
        })?
    }

    /// A fresh one that belongs to `users`, who have these numbers on the node. The first of them is root there, and may
    /// change it as the node's root may the node's.
    ///
    /// # Errors
    /// When this user may not make one.
    pub fn of_users(users: &Range<u32>) -> io::Result<Self> {
        let own = while_held(|holder| {
            let all = format!("0 {} {}", users.start, users.len());
            for map in ["uid_map", "gid_map"] {
                fs::write(format!("/proc/{holder}/{map}"), &all)?;
            }
            Self::of_process(holder)
        })?;
        own.enter(|| link::ask(vec![link::up(LOOPBACK)]))??;
        Ok(own)
    }

    /// Whose it is, as a user namespace.
    ///
    /// # Errors
    /// When it is out of this process's reach.
    pub fn users(&self) -> io::Result<OwnedFd> {
        // SAFETY: the call takes nothing but the descriptor, which is open.
        let users = unsafe { libc::ioctl(self.0.as_raw_fd(), libc::NS_GET_USERNS) };
        if users < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call has opened it for this process, and nobody else knows of it.
        Ok(unsafe { OwnedFd::from_raw_fd(users) })
    }

    /// The one that a process is in.
    ///
    /// # Errors
    /// When there is no such process, or this user may not look into it.
    pub fn of_process(process: i32) -> io::Result<Self> {
        File::open(format!("/proc/{process}/ns/net")).map(Self)
    }

    /// Keeps it in the file `path`, as long as that is there.
    ///
    /// # Errors
    /// When the file cannot be made, or this user may not mount.
    pub fn keep(&self, path: &Path) -> io::Result<()> {
        File::create(path)?;
        let own = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        Ok(mount(Some(own.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    }

    /// The one that is [kept](Self::keep) in that file.
    ///
    /// # Errors
    /// When there is none, for example since the machine was started anew.
    pub fn kept(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        if fstatfs(&file)?.filesystem_type() != NSFS_MAGIC {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self(file))
    }

    /// Keeps it no more. A file that is gone is no error.
    ///
    /// # Errors
    /// When it cannot be removed.
    pub fn forget(path: &Path) -> io::Result<()> {
        // Nothing is mounted there after the machine was started anew.
        let _ = umount2(path, MntFlags::MNT_DETACH);
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _gone => Ok(()),
        }
    }

    /// Does `work` in it: what it opens or starts belongs there.
    ///
    /// # Errors
    /// When there can be no thread, or this user may not enter.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        in_thread(|| {
            setns(self, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        })?
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Does `work` in a thread of its own.
fn in_thread<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().name("pod-network".to_owned()).spawn_scoped(scope, work)?;
        worker.join().or_else(|panic| resume_unwind(panic))
    })
}

/// Does `work` while a process, whose number it is told, is in fresh namespaces of users and of a network. A thread cannot
/// be: all threads of a process are the same users.
fn while_held<T>(work: impl FnOnce(i32) -> io::Result<T>) -> io::Result<T> {
    let (own, flags) = (std::process::id().cast_signed(), libc::CLONE_NEWUSER | libc::CLONE_NEWNET | libc::SIGCHLD);
    // SAFETY: the child has a copy of this process's memory, in which other threads may have been at work, and uses none.
    let holder = unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) };
    if holder == 0 {
        // SAFETY: these are calls to the kernel and nothing else. It ends with this process.
        unsafe {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            while libc::getppid() == own {
                libc::pause();
            }
            libc::_exit(0)
        }
    }

    let holder = i32::try_from(holder).ok().filter(|holder| *holder > 0).ok_or_else(io::Error::last_os_error)?;
    let outcome = work(holder);
    // It is a child of this process, and is there until it is reaped here.
    kill(Pid::from_raw(holder), Signal::SIGKILL)?;
    waitpid(Pid::from_raw(holder), None)?;
    outcome
}
