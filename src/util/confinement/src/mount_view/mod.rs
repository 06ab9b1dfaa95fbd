//! Attaches host paths to the mount namespace of a running worker.
//!
//! The worker cannot influence where a mount goes. A mount point is in its read-only root or in a read-only attachment, and is opened without
//! following symlinks. A path below a writable attachment is visible already, and gets no mount.

mod namespace;
mod source;

use std::{
    collections::BTreeMap,
    fs, io,
    ops::Bound,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    mount::{UnmountFlags, unmount},
};

use self::{namespace::Namespace, source::Source};
use crate::{
    Error,
    bind::Bind,
    root::{SHARED_MEMORY, in_skeleton, in_view},
};

/// The path at which a worker sees the host's `/`.
const HOST_ROOT: &str = "/.host";

/// The access that a worker has to an attached path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Files cannot be changed. A device can still be opened for writing, so this is the access for devices.
    ReadOnly,
    /// As on the host.
    ReadWrite,
}

/// The mounts of one worker, as its privileged parent controls them. Clones share them.
///
/// The mounts outlive the worker until all clones and [`Attachment`]s are dropped.
#[derive(Debug, Clone)]
pub struct MountView(Arc<Shared>);

/// A reference to an attached path. It holds no descriptor. Dropping the last one of a path detaches it, and open files stay usable.
///
/// Nested paths are detached together, with the last reference to any of them.
#[derive(Debug)]
#[must_use = "dropping it detaches the path"]
pub struct Attachment {
    view: MountView,
    target: PathBuf,
}

#[derive(Debug)]
struct Shared {
    namespace: Namespace,
    table: Mutex<Table>,
}

/// The keys are paths as the worker sees them.
#[derive(Debug, Default)]
struct Table {
    /// The access that the mounts at each path give. A mount that a later one covers counts as read-only.
    mounts: BTreeMap<PathBuf, Access>,
    references: BTreeMap<PathBuf, References>,
}

#[derive(Debug, Clone)]
struct References {
    count: usize,
    host: PathBuf,
    /// The widest that any of them has requested.
    access: Access,
}

impl MountView {
    /// Opens the view of the child `pid`, once that has reported [`crate::Layers::mount_namespace`].
    ///
    /// # Errors
    /// Fails if the process has exited or is not a confined worker.
    pub fn open(pid: u32) -> Result<Self, Error> {
        let namespace = Namespace::of(pid).map_err(Error::syscall("open the worker's mount namespace"))?;
        Ok(Self(Arc::new(Shared { namespace, table: Mutex::default() })))
    }

    /// Makes the directory, file or device at the absolute `host` path visible to the worker at [`Self::path_of`], with its submounts.
    ///
    /// Symlinks in `host` are followed, so no worker may be able to write to a directory on the way. Pass a path below such a directory as
    /// a [subPath](mount_utils::subpath), which cannot leave it. A path has the widest access of its references and of those of its parents.
    /// If the host has replaced the file, as for a device that was plugged in again, attaching it again shows the new one. A device node in
    /// an attached directory can be opened only below `/dev`.
    ///
    /// This blocks for about 100 µs, or for as long as a remote filesystem does. The calling thread no longer shares its working directory
    /// and umask with the others afterwards.
    ///
    /// # Errors
    /// Fails if the path is missing, contains `..` or cannot be mounted.
    pub fn attach(&self, host: &Path, access: Access) -> Result<Attachment, Error> {
        let target = self.add_reference(host, access).map_err(Error::path("attach", host))?;
        Ok(Attachment { view: self.clone(), target })
    }

    /// Returns the path at which a worker sees `host`. That is `host` itself, except for `/`, which cannot be covered.
    pub fn path_of(host: &Path) -> PathBuf {
        if host == Path::new("/") { HOST_ROOT.into() } else { host.to_owned() }
    }

    fn add_reference(&self, host: &Path, access: Access) -> io::Result<PathBuf> {
        if !host.is_absolute() || host.components().any(|component| component == Component::ParentDir) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not an absolute path without .."));
        }
        let target: PathBuf = Self::path_of(host).components().collect();
        // An unresponsive filesystem blocks here, without the lock.
        let source = Source::open(host)?;

        let mut table = self.0.table.lock();
        let (count, access) = table.references.get(&target).map_or((0, access), |it| (it.count, it.access.max(access)));
        if self.mount_if_needed(&mut table, &source, &target, access)? {
            self.restore_covered(&mut table, &target);
        }
        table.references.insert(target.clone(), References { count: count + 1, host: host.to_owned(), access });
        Ok(target)
    }

    /// Returns whether it has mounted `source`.
    fn mount_if_needed(&self, table: &mut Table, source: &Source, target: &Path, access: Access) -> io::Result<bool> {
        let parent_access = target.ancestors().skip(1).filter_map(|parent| table.mounts.get(parent).copied()).max();
        if parent_access == Some(Access::ReadWrite) {
            return Ok(false);
        }

        let restrictions = source.restrictions(access);
        let visible = self.0.namespace.open(target).ok().and_then(|file| source.flags_if_same(&file));
        if visible.is_some_and(|flags| restrictions.include(flags)) {
            return Ok(false);
        }

        let bind = Bind::new(&source.file, restrictions)?;
        self.0.namespace.enter(|| {
            // The host has replaced the file, and nothing can be mounted on a deleted one.
            if visible.is_none() && table.mounts.contains_key(target) {
                table.unmount_below(target)?;
            }
            if parent_access.is_some() {
                return bind.mount(target);
            }

            // The worker can write to its private `/dev/shm`, so it loses that.
            if target.starts_with(SHARED_MEMORY) && !table.mounts.contains_key(Path::new(SHARED_MEMORY)) {
                unmount_all(SHARED_MEMORY.as_ref())?;
            }
            let result = bind.create_mount_point(target).and_then(|()| bind.mount(target));
            if result.is_err() {
                remove_mount_point(target);
            }
            result
        })?;

        for covered in keys_below(&table.mounts, target) {
            table.mounts.insert(covered, Access::ReadOnly);
        }
        table.mounts.insert(target.to_owned(), access);
        Ok(true)
    }

    /// Mounts the paths below `target` again, if the new mount there gives less access to them.
    fn restore_covered(&self, table: &mut Table, target: &Path) {
        for path in keys_below(&table.references, target).into_iter().filter(|path| path != target) {
            let Some(References { host, access, .. }) = table.references.get(&path).cloned() else { continue };
            if let Err(error) =
                Source::open(&host).and_then(|source| self.mount_if_needed(table, &source, &path, access))
            {
                tracing::warn!(%error, path = %host.display(), "failed to attach a covered path again");
            }
        }
    }

    fn remove_reference(&self, target: &Path) -> io::Result<()> {
        let table = &mut *self.0.table.lock();
        if let Some(references) = table.references.get_mut(target).filter(|references| references.count > 1) {
            references.count -= 1;
            return Ok(());
        }
        table.references.remove(target);

        let outermost = target.ancestors().filter(|path| table.mounts.contains_key(*path)).last();
        match outermost {
            Some(outermost) if keys_below(&table.references, outermost).is_empty() => {
                self.0.namespace.enter(|| table.unmount_below(outermost))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        if let Err(error) = self.view.remove_reference(&self.target) {
            tracing::warn!(%error, path = %self.target.display(), "failed to detach a path from a worker");
        }
    }
}

impl Table {
    /// Unmounts `target` first, which uncovers any earlier mounts below it. The caller has entered the namespace.
    fn unmount_below(&mut self, target: &Path) -> io::Result<()> {
        for path in keys_below(&self.mounts, target) {
            unmount_all(&path)?;
            remove_mount_point(&path);
            self.mounts.remove(&path);
        }
        Ok(())
    }
}

/// Returns the keys at or below `dir`, parents first.
fn keys_below<T>(map: &BTreeMap<PathBuf, T>, dir: &Path) -> Vec<PathBuf> {
    let keys = map.range::<Path, _>((Bound::Included(dir), Bound::Unbounded)).map(|(path, _)| path);
    keys.take_while(|path| path.starts_with(dir)).cloned().collect()
}

/// Lazily unmounts the stack of mounts at `target`, with their submounts.
fn unmount_all(target: &Path) -> io::Result<()> {
    loop {
        match unmount(in_view(target), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT | Errno::NOTDIR) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Removes `target` and its parents from the skeleton, as far as they are unused.
fn remove_mount_point(target: &Path) {
    for path in in_skeleton(target).ancestors() {
        if fs::remove_dir(path).or_else(|_| fs::remove_file(path)).is_err() {
            return;
        }
    }
}
