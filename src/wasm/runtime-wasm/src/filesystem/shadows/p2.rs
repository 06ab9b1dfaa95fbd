//! The shadowed functions of `wasi:filesystem` 0.2.

use std::{fs, io, mem};

use async_trait::async_trait;
use bytes::Bytes;
use disk_quota::Position;
use wasmtime::{
    StoreContextMut,
    component::{ComponentNamedList, Lift, Linker, LinkerInstance, Lower, Resource, ResourceType},
};
use wasmtime_wasi::{
    FsPerms, OpenMode,
    filesystem::{Descriptor, File, WasiFilesystemView},
    p2::{
        DynInputStream, DynOutputStream, FsResult, OutputStream, Pollable, StreamError, StreamResult,
        bindings::filesystem::types::{
            DescriptorFlags, DescriptorType, ErrorCode, HostDescriptor, NewTimestamp, OpenFlags, PathFlags,
        },
    },
    runtime::{AbortOnDropJoinHandle, spawn_blocking},
};

use super::{
    Intent, Operation, Target, add_device, admit, cached, device, device_dir, drop_descriptor, host_file, locate,
    reserve,
};
use crate::{
    filesystem::devices::{
        self, OpenRequest,
        lookup::GuestPath,
        p2::{DeviceInput, DeviceOutput},
    },
    instance::InstanceState,
    linking::to_wit,
};

pub(super) const INTERFACE: &str = "wasi:filesystem/types@0.2.12";

/// The write size that a stream permits, as in wasmtime.
const WRITE_BYTES_MAX: usize = 64 << 10;

type Store<'a> = StoreContextMut<'a, InstanceState>;
type Fd = Resource<Descriptor>;

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let types = &mut linker.instance(INTERFACE)?;
    types.resource("descriptor", ResourceType::host::<Descriptor>(), drop_descriptor)?;
    types.func_wrap("[method]descriptor.read-via-stream", |mut store: Store<'_>, (fd, offset): (Fd, u64)| {
        to_wit(read_stream(store.data_mut(), fd, offset))
    })?;
    types.func_wrap("[method]descriptor.write-via-stream", |mut store: Store<'_>, (fd, offset): (Fd, u64)| {
        to_wit(open_stream(store.data_mut(), fd, Position::At(offset)))
    })?;
    types.func_wrap("[method]descriptor.append-via-stream", |mut store: Store<'_>, (fd,): (Fd,)| {
        to_wit(open_stream(store.data_mut(), fd, Position::End))
    })?;

    define(types, "read", |state, (fd, length, offset): (Fd, u64, u64)| {
        Box::pin(async move {
            match device(state, &fd) {
                Some(device) => Ok(devices::p2::read(device, length).await?),
                None => state.filesystem().read(fd, length, offset).await,
            }
        })
    })?;
    define(types, "write", |state, (fd, bytes, offset): (Fd, Vec<u8>, u64)| {
        Box::pin(async move {
            if let Some(device) = device(state, &fd) {
                return Ok(devices::p2::write(device, bytes).await?);
            }
            let _reservation =
                reserve(target(state, &fd)?, Operation::Write(Position::At(offset), bytes.len())).await?;
            state.filesystem().write(fd, bytes, offset).await
        })
    })?;
    define(types, "set-size", |state, (fd, size): (Fd, u64)| {
        Box::pin(async move {
            let _reservation = reserve(target(state, &fd)?, Operation::SetSize(size)).await?;
            state.filesystem().set_size(fd, size).await
        })
    })?;

    define(types, "stat", |state, (fd,): (Fd,)| {
        Box::pin(async move {
            match duplicate(state, &fd)? {
                Some(file) => inspect(state, file, async |state, fd| state.filesystem().stat(fd).await).await,
                None => state.filesystem().stat(fd).await,
            }
        })
    })?;
    define(types, "metadata-hash", |state, (fd,): (Fd,)| {
        Box::pin(async move {
            match duplicate(state, &fd)? {
                Some(file) => inspect(state, file, async |state, fd| state.filesystem().metadata_hash(fd).await).await,
                None => state.filesystem().metadata_hash(fd).await,
            }
        })
    })?;
    define(types, "stat-at", |state, (dir, flags, path): (Fd, PathFlags, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Lookup);
            let guest_path = guest_path(state, &dir, flags, &path)?;
            let node = state.has_only_local_files.then(|| cached::resolve(&guest_path)).flatten();
            let is_device = state.files.is_device(guest_path).await;

            let mut stat = match node {
                Some(node) => inspect(state, node?, async |state, fd| state.filesystem().stat(fd).await).await?,
                None => state.filesystem().stat_at(dir, flags, path).await?,
            };
            if is_device {
                stat.type_ = DescriptorType::CharacterDevice;
            }
            Ok(stat)
        })
    })?;
    define(types, "readlink-at", |state, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Lookup);
            state.filesystem().readlink_at(dir, path).await
        })
    })?;
    define(types, "metadata-hash-at", |state, (dir, flags, path): (Fd, PathFlags, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Lookup);
            let guest_path = guest_path(state, &dir, flags, &path)?;
            match state.has_only_local_files.then(|| cached::resolve(&guest_path)).flatten() {
                Some(node) => inspect(state, node?, async |state, fd| state.filesystem().metadata_hash(fd).await).await,
                None => state.filesystem().metadata_hash_at(dir, flags, path).await,
            }
        })
    })?;
    define(
        types,
        "set-times-at",
        |state, (dir, flags, path, accessed, modified): (Fd, PathFlags, String, NewTimestamp, NewTimestamp)| {
            Box::pin(async move {
                let (dir, path) = locate(state, dir, path, Intent::Lookup);
                state.filesystem().set_times_at(dir, flags, path, accessed, modified).await
            })
        },
    )?;
    define(types, "remove-directory-at", |state, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Change);
            state.filesystem().remove_directory_at(dir, path).await
        })
    })?;
    define(types, "unlink-file-at", |state, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Change);
            state.filesystem().unlink_file_at(dir, path).await
        })
    })?;
    define(types, "open-at", |state, params| Box::pin(open_at(state, params)))?;
    define(types, "create-directory-at", |state, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Change);
            let _reservation = reserve(target(state, &dir)?, Operation::Create(path.clone())).await?;
            state.filesystem().create_directory_at(dir, path).await
        })
    })?;
    define(types, "symlink-at", |state, (dir, old_path, path): (Fd, String, String)| {
        Box::pin(async move {
            let (dir, path) = locate(state, dir, path, Intent::Change);
            let _reservation = reserve(target(state, &dir)?, Operation::Create(path.clone())).await?;
            state.filesystem().symlink_at(dir, old_path, path).await
        })
    })?;
    define(types, "link-at", |state, (old_dir, flags, old_path, dir, path): (Fd, PathFlags, String, Fd, String)| {
        Box::pin(async move {
            let (old_dir, old_path) = locate(state, old_dir, old_path, Intent::Lookup);
            let (dir, path) = locate(state, dir, path, Intent::Change);
            let _reservation = reserve(target(state, &dir)?, Operation::Create(path.clone())).await?;
            state.filesystem().link_at(old_dir, flags, old_path, dir, path).await
        })
    })?;
    define(types, "rename-at", |state, (old_dir, old_path, dir, path): (Fd, String, Fd, String)| {
        Box::pin(async move {
            let (old_dir, old_path) = locate(state, old_dir, old_path, Intent::Change);
            let (dir, path) = locate(state, dir, path, Intent::Change);
            let _reservation = reserve(target(state, &dir)?, Operation::Rename(path.clone())).await?;
            state.filesystem().rename_at(old_dir, old_path, dir, path).await
        })
    })
}

pub(crate) async fn open_at(
    state: &mut InstanceState,
    (dir, path_flags, path, open_flags, flags): (Fd, PathFlags, String, OpenFlags, DescriptorFlags),
) -> FsResult<Fd> {
    let (dir, path) = locate(state, dir, path, Intent::of_open(open_flags.contains(OpenFlags::CREATE)));
    let permit = state.file_permits.acquire()?;
    let guest_path = guest_path(state, &dir, path_flags, &path)?;
    if state.has_only_local_files
        && open_flags == OpenFlags::empty()
        && flags == DescriptorFlags::READ
        && let Descriptor::Dir(parent) = state.table.get(&dir)?
        && state.files.device_dir(&parent.dir, &path).is_none()
        && let Some(file) = cached::open(&guest_path)
    {
        let file = File::new(file?, parent.perms, OpenMode::READ, false);
        let fd = state.table.push(Descriptor::File(file))?;
        return Ok(admit(state, fd, permit)?);
    }

    if let Some(device) = state.files.find_device(guest_path).await? {
        let request = OpenRequest {
            read: flags.contains(DescriptorFlags::READ),
            write: flags.contains(DescriptorFlags::WRITE),
            directory: open_flags.contains(OpenFlags::DIRECTORY),
            create_new: open_flags.contains(OpenFlags::CREATE | OpenFlags::EXCLUSIVE),
        };
        let opened = device.open(state.files.supervisor().clone(), request, state.file_permits.acquire()?).await?;
        return Ok(add_device(state, opened, permit)?);
    }

    let fd = if let Some(devices) = device_dir(state, &dir, &path) {
        let opened = state.filesystem().open_at(Fd::new_borrow(devices), path_flags, path, open_flags, flags).await;
        state.table.delete(Fd::new_own(devices))?;
        opened?
    } else {
        let target = target(state, &dir)?.filter(|_| open_flags.contains(OpenFlags::CREATE));
        let _reservation = reserve(target, Operation::Create(path.clone())).await?;
        state.filesystem().open_at(dir, path_flags, path, open_flags, flags).await?
    };
    Ok(admit(state, fd, permit)?)
}

/// Returns another descriptor of a local file, whose metadata the kernel holds in memory while it is open.
fn duplicate(state: &InstanceState, fd: &Fd) -> FsResult<Option<fs::File>> {
    let file = host_file(state.table.get(fd)?);
    Ok(state.has_only_local_files.then(|| file.try_clone().ok()).flatten())
}

/// Runs one of wasmtime's functions that read the metadata of `file`, on this thread.
async fn inspect<T>(
    state: &mut InstanceState,
    file: fs::File,
    function: impl AsyncFnOnce(&mut InstanceState, Fd) -> FsResult<T>,
) -> FsResult<T> {
    let fd = state.table.push(Descriptor::File(File::new(file, FsPerms::ReadOnly, OpenMode::READ, true)))?;
    let result = function(state, Fd::new_borrow(fd.rep())).await;
    state.table.delete(fd)?;
    result
}

fn guest_path<'a>(state: &InstanceState, dir: &Fd, flags: PathFlags, path: &'a str) -> FsResult<GuestPath<'a>> {
    let dir = host_file(state.table.get(dir)?).clone();
    Ok(GuestPath { dir, path, follows_symlink: flags.contains(PathFlags::SYMLINK_FOLLOW) })
}

/// Defines a blocking method of `descriptor`.
fn define<P, R>(
    types: &mut LinkerInstance<'_, InstanceState>,
    name: &str,
    method: fn(&mut InstanceState, P) -> futures::future::BoxFuture<'_, FsResult<R>>,
) -> wasmtime::Result<()>
where
    P: ComponentNamedList + Lift + Send + 'static,
    R: 'static,
    (Result<R, ErrorCode>,): ComponentNamedList + Lower,
{
    types.func_wrap_async(&format!("[method]descriptor.{name}"), move |mut store: Store<'_>, params: P| {
        Box::new(async move { to_wit(method(store.data_mut(), params).await) })
    })
}

fn target(state: &InstanceState, fd: &Fd) -> FsResult<Option<Target>> {
    Ok(Target::new(state.files.quota(), state.table.get(fd)?))
}

fn read_stream(state: &mut InstanceState, fd: Fd, offset: u64) -> FsResult<Resource<DynInputStream>> {
    let stream: DynInputStream = match (device(state, &fd), state.table.get(&fd)?) {
        (Some(device), _) => Box::new(DeviceInput::new(device)),
        (None, Descriptor::File(file)) if state.has_only_local_files && file.open_mode.contains(OpenMode::READ) => {
            Box::new(cached::FileInput::new(file.file.clone(), offset))
        }
        _ => return state.filesystem().read_via_stream(fd, offset),
    };
    Ok(state.table.push(stream)?)
}

fn open_stream(state: &mut InstanceState, fd: Fd, position: Position) -> FsResult<Resource<DynOutputStream>> {
    if let Some(device) = device(state, &fd) {
        let stream: DynOutputStream = Box::new(DeviceOutput::new(device));
        return Ok(state.table.push(stream)?);
    }

    let is_file = matches!(state.table.get(&fd)?, Descriptor::File(_));
    let Some(target) = target(state, &fd)?.filter(|_| is_file) else {
        // wasmtime reports why the descriptor cannot be written.
        return state.filesystem().append_via_stream(fd);
    };
    let stream: DynOutputStream = Box::new(FileStream { target, state: State::Ready(position) });
    Ok(state.table.push(stream)?)
}

struct FileStream {
    target: Target,
    state: State,
}

enum State {
    Ready(Position),
    Writing(AbortOnDropJoinHandle<State>),
    /// The guest has not seen the error yet. The stream then continues at the position, or closes if there is none.
    Failed(io::Error, Option<Position>),
    Closed,
}

/// Returns the stream's next state. This blocks.
fn write(target: &Target, position: Position, bytes: &[u8]) -> State {
    match target.reserve_blocking(Operation::Write(position, bytes.len())) {
        Ok(_reservation) => {
            target.write_all(position, bytes).map_or_else(|error| State::Failed(error, None), State::Ready)
        }
        // WASI closes a stream after any error. But wasi-libc keeps one stream per file descriptor, which would then fail with
        // `EPIPE` even when there is space again. Nothing was written, so the stream can stay open.
        Err(error) => State::Failed(error, Some(position)),
    }
}

#[async_trait]
impl Pollable for FileStream {
    async fn ready(&mut self) {
        if let State::Writing(task) = &mut self.state {
            self.state = task.await;
        }
    }
}

#[async_trait]
impl OutputStream for FileStream {
    fn check_write(&mut self) -> StreamResult<usize> {
        match self.state {
            State::Ready(_) => Ok(WRITE_BYTES_MAX),
            State::Writing(_) => Ok(0),
            State::Failed(..) | State::Closed => match mem::replace(&mut self.state, State::Closed) {
                State::Failed(error, position) => {
                    self.state = position.map_or(State::Closed, State::Ready);
                    Err(StreamError::LastOperationFailed(error.into()))
                }
                _ => Err(StreamError::Closed),
            },
        }
    }

    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        let position = match self.state {
            State::Ready(position) => position,
            State::Closed => return Err(StreamError::Closed),
            State::Writing(_) | State::Failed(..) => return Err(StreamError::trap("check-write permitted no write")),
        };
        let target = self.target.clone();
        self.state = State::Writing(spawn_blocking(move || write(&target, position, &bytes)));
        Ok(())
    }

    /// Nothing is buffered beyond the write in flight, during which `check_write` returns 0.
    fn flush(&mut self) -> StreamResult<()> {
        self.check_write().map(drop)
    }

    /// Waits for a running write, so that a guest cannot pile up blocking tasks by dropping streams.
    async fn cancel(&mut self) {
        if let State::Writing(task) = mem::replace(&mut self.state, State::Closed) {
            task.cancel().await;
        }
    }
}
