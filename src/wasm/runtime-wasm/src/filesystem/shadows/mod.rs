//! The file functions of WASI that the host shadows in the linker, for the disk quota, file permits and devices.
//!
//! wasmtime has no hook for writes, so every function that can allocate disk space is shadowed. Most of them take a
//! reservation from the container's [`DiskQuota`] and call wasmtime's implementation. Output streams are implemented
//! here, because they write after the call has returned. The functions that open a file also take a permit from the
//! instance's [`FilePermits`](super::FilePermits). A function can be shadowed only once, so these also dispatch to the
//! container's [`devices`](super::devices), and apply each path's [`redirect`](super::redirect). The reads of WASI 0.2 first try the
//! kernel's caches ([`cached`]).

mod cached;
pub(crate) mod p1;
mod p2;
mod p3;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, IoSlice},
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::Path,
    sync::Arc,
};

use disk_quota::{DiskQuota, Position, Purpose, Reservation};
use fs_utils::confined_dir::{ConfinedDir, Symlinks};
use rustix::{fs::OFlags, io::ReadWriteFlags};
use wasmtime::{
    StoreContextMut,
    component::{Linker, Resource},
};
use wasmtime_wasi::{FsPerms, OpenMode, filesystem::Descriptor, runtime::spawn_blocking};

pub(crate) use self::p2::open_at;
use super::{
    devices::{DeviceFile, lookup},
    redirect::{Intent, has_entry, missing_name},
};
use crate::{fairness::Permit, instance::InstanceState};

/// Shadows the functions of `wasi:filesystem`, which must be in `linker` already.
#[inline]
pub(crate) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    p2::add_to_linker(linker)?;
    p3::add_to_linker(linker)
}

/// An operation on a file or directory that may allocate space.
enum Operation {
    Write(Position, usize),
    SetSize(u64),
    /// Creates a file, directory or link at this path below the directory.
    Create(String),
    /// Moves a file to this path below the directory.
    Rename(String),
}

/// A file or directory that the guest may change, and the quota that applies to it.
#[derive(Clone)]
struct Target {
    quota: Arc<DiskQuota>,
    file: Arc<File>,
}

impl Target {
    /// Returns `None` for a read-only descriptor, whose operations wasmtime or the kernel rejects.
    fn new(quota: &Arc<DiskQuota>, descriptor: &Descriptor) -> Option<Self> {
        is_writable(descriptor).then(|| Self { quota: quota.clone(), file: host_file(descriptor).clone() })
    }

    fn reserve_blocking(&self, operation: Operation) -> io::Result<Reservation> {
        let (path, purpose) = match operation {
            Operation::Write(position, length) => {
                return self.quota.reserve_write(&self.file, position, length, Purpose::Data);
            }
            Operation::SetSize(size) => return self.quota.reserve_size(&self.file, size),
            Operation::Create(path) => (path, Purpose::Data),
            Operation::Rename(path) => (path, Purpose::Essential),
        };

        // An existing file can still be opened and truncated, and `mkdir` still reports that it exists.
        let reserved = self.quota.reserve_entry(&self.file, purpose);
        reserved.or_else(|error| if self.contains(Path::new(&path)) { Ok(Reservation::default()) } else { Err(error) })
    }

    fn contains(&self, path: &Path) -> bool {
        let dir = ConfinedDir::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()).as_ref(), Symlinks::Beneath);
        !path.as_os_str().is_empty() && dir.is_ok_and(|dir| dir.open_at(path, OFlags::PATH).is_ok())
    }

    /// Writes all of `bytes`, which must be reserved, and returns the position after them. This blocks.
    fn write_all(&self, position: Position, mut bytes: &[u8]) -> io::Result<Position> {
        if let Position::At(offset) = position {
            self.file.write_all_at(bytes, offset)?;
            return Ok(Position::At(offset.saturating_add(bytes.len() as u64)));
        }

        while !bytes.is_empty() {
            match rustix::io::pwritev2(&self.file, &[IoSlice::new(bytes)], 0, ReadWriteFlags::APPEND)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => bytes = &bytes[written..],
            }
        }
        Ok(Position::End)
    }
}

/// Reserves the space for an operation, on a blocking thread if necessary.
async fn reserve(target: Option<Target>, operation: Operation) -> io::Result<Reservation> {
    match target {
        None => Ok(Reservation::default()),
        Some(target) if target.quota.may_block() => spawn_blocking(move || target.reserve_blocking(operation)).await,
        Some(target) => target.reserve_blocking(operation),
    }
}

/// Keeps `permit` for as long as the file of the new descriptor `fd` is open.
fn attach_permit(state: &mut InstanceState, fd: &Resource<Descriptor>, permit: Permit) {
    if let Ok(descriptor) = state.table.get(fd) {
        state.file_permits.attach(Arc::downgrade(host_file(descriptor)), permit);
    }
}

/// Like [`attach_permit`], for a file that wasmtime has opened. Closes it if it is a device that the guest must not have.
fn admit(state: &mut InstanceState, fd: Resource<Descriptor>, permit: Permit) -> io::Result<Resource<Descriptor>> {
    if let Err(error) = lookup::check_opened(host_file(state.table.get(&fd).map_err(io::Error::other)?)) {
        state.table.delete(fd).map_err(io::Error::other)?;
        return Err(error);
    }
    attach_permit(state, &fd, permit);
    Ok(fd)
}

/// Gives the guest a descriptor for an open device.
fn add_device(
    state: &mut InstanceState,
    (descriptor, device): (Descriptor, Arc<DeviceFile>),
    permit: Permit,
) -> io::Result<Resource<Descriptor>> {
    let fd = state.table.push(descriptor).map_err(io::Error::other)?;
    attach_permit(state, &fd, permit);
    state.devices.insert(fd.rep(), device);
    Ok(fd)
}

fn device(state: &InstanceState, fd: &Resource<Descriptor>) -> Option<Arc<DeviceFile>> {
    state.devices.get(&fd.rep()).cloned()
}

/// The destructor of `descriptor`. A device stays open for as long as one of its streams does.
fn drop_descriptor(mut store: StoreContextMut<'_, InstanceState>, fd: u32) -> wasmtime::Result<()> {
    let state = store.data_mut();
    state.devices.remove(&fd);
    state.table.delete(Resource::<Descriptor>::new_own(fd))?;
    Ok(())
}

/// If `path` names a standard device, adds the directory to open it in to the table. The caller deletes it.
fn device_dir(state: &mut InstanceState, dir: &Resource<Descriptor>, path: &str) -> Option<u32> {
    let devices = state.files.device_dir(host_file(state.table.get(dir).ok()?), path)?;
    // A cancelled call leaves the directory in the table.
    let permit = state.file_permits.acquire().ok()?;
    let devices = state.table.push(devices).ok()?;
    attach_permit(state, &devices, permit);
    Some(devices.rep())
}

/// Returns the directory and the path that a component's call applies to.
fn locate(
    state: &mut InstanceState,
    mut dir: Resource<Descriptor>,
    path: String,
    intent: Intent,
) -> (Resource<Descriptor>, String) {
    if let Some(working_dir) = fall_back(state, &dir, &path, intent) {
        dir = working_dir;
    }

    let mount = state.table.get(&dir).ok().and_then(|dir| state.files.find_mount(host_file(dir), &path, intent));
    let Some((index, rest)) = mount else { return (dir, path) };
    match redirect_dir(state, index) {
        Some(mount) if rest.is_empty() => (mount, ".".to_owned()),
        Some(mount) => (mount, rest.to_owned()),
        None => (dir, path),
    }
}

/// Returns the working directory if it has the start of `path`, and `dir` is the root and lacks that.
fn fall_back(
    state: &mut InstanceState,
    dir: &Resource<Descriptor>,
    path: &str,
    intent: Intent,
) -> Option<Resource<Descriptor>> {
    let index = state.files.working_dir_index()?;
    let dir = host_file(state.table.get(dir).ok()?);
    let name = missing_name(dir, path, intent).filter(|_| state.files.is_in_root(dir, Path::new("/")))?;

    let working_dir = redirect_dir(state, index)?;
    has_entry(host_file(state.table.get(&working_dir).ok()?), name).then_some(working_dir)
}

/// Opens the target of a redirect once per instance. The guest has no handle to it.
fn redirect_dir(state: &mut InstanceState, index: usize) -> Option<Resource<Descriptor>> {
    if let Some(rep) = state.redirect_dirs.get(&index) {
        return Some(Resource::new_borrow(*rep));
    }

    let permit = state.file_permits.acquire().ok()?;
    let dir = state.table.push(state.files.open_index(index)?).ok()?;
    attach_permit(state, &dir, permit);
    state.redirect_dirs.insert(index, dir.rep());
    Some(Resource::new_borrow(dir.rep()))
}

fn is_writable(descriptor: &Descriptor) -> bool {
    match descriptor {
        Descriptor::File(file) => file.perms == FsPerms::ReadWrite && file.open_mode.contains(OpenMode::WRITE),
        Descriptor::Dir(dir) => dir.perms == FsPerms::ReadWrite,
    }
}

fn host_file(descriptor: &Descriptor) -> &Arc<File> {
    match descriptor {
        Descriptor::File(file) => &file.file,
        Descriptor::Dir(dir) => &dir.dir,
    }
}
