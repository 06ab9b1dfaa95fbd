//! A worker's mount namespace, from the outside.

use std::{
    fs::{self, File},
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    process,
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::{
    fs::{Mode, OFlags},
    process::{chroot, fchdir, getpid},
    thread::gettid,
};

use crate::{root::VIEW, spawn::on_new_thread};

/// The namespace that [`crate::root`] has set up.
#[derive(Debug)]
pub struct Namespace {
    location: Location,
    view: ConfinedDir,
}

/// The state of a thread that path resolution depends on.
#[derive(Debug)]
struct Location {
    namespace: File,
    root: OwnedFd,
    working_dir: Option<OwnedFd>,
}

/// Returns the thread to a location when it is dropped.
struct Restore(Location);

impl Namespace {
    pub fn of(pid: u32) -> io::Result<Self> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let view = process.join("root");
        // `..` stops at the root of the caller, and not at that of the worker.
        let root = view.join("..");

        // Any other process may be in the host's namespace.
        let identity = |path: &Path| fs::metadata(path).map(|data| (data.dev(), data.ino()));
        if identity(&root.join(VIEW.trim_start_matches('/'))).ok() != Some(identity(&view)?) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the process is not a confined worker"));
        }

        let namespace = File::open(process.join("ns/mnt"))?;
        let location = Location { namespace, root: open_dir(&root)?, working_dir: None };
        Ok(Self { location, view: ConfinedDir::open(&view, Symlinks::InRoot)? })
    }

    /// Opens `path` with `O_PATH`, as the worker resolves it.
    pub fn open(&self, path: &Path) -> io::Result<OwnedFd> {
        Ok(self.view.open_at(path, OFlags::PATH)?)
    }

    /// Calls `work` at the root of the namespace. It runs on the calling thread, because a busy node takes milliseconds to schedule another.
    pub fn enter(&self, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
        // For all threads, `/proc/self/mountinfo` describes the main thread.
        if gettid() == getpid() {
            on_new_thread(|| self.enter_on_this_thread(work))
        } else {
            self.enter_on_this_thread(work)
        }
    }

    fn enter_on_this_thread(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        unshare(CloneFlags::CLONE_FS)?;
        let origin = Location {
            namespace: File::open("/proc/thread-self/ns/mnt")?,
            root: open_dir("/".as_ref())?,
            working_dir: Some(open_dir(".".as_ref())?),
        };

        self.location.enter_namespace()?;
        let _restore = Restore(origin);
        self.location.enter_directories()?;
        work()
    }
}

impl Location {
    fn enter_namespace(&self) -> io::Result<()> {
        Ok(setns(&self.namespace, CloneFlags::CLONE_NEWNS)?)
    }

    fn enter_directories(&self) -> io::Result<()> {
        fchdir(&self.root)?;
        chroot(".")?;
        Ok(self.working_dir.as_ref().map_or(Ok(()), fchdir)?)
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        // The thread would go on to resolve the host's paths among files that the worker controls.
        if let Err(error) = self.0.enter_namespace().and_then(|()| self.0.enter_directories()) {
            tracing::error!(%error, "failed to leave a worker's mount namespace");
            process::abort();
        }
    }
}

fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}
