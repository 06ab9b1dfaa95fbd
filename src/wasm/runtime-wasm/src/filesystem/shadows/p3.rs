//! The shadowed functions of `wasi:filesystem` 0.3.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use disk_quota::Position;
use futures::{FutureExt, future::BoxFuture};
use tokio::{sync::oneshot, task::JoinHandle};
use wasmtime::{
    AsContextMut, StoreContextMut,
    component::{
        Access, Accessor, ComponentNamedList, FutureReader, Lift, Linker, LinkerInstance, Lower, Resource,
        ResourceType, Source, StreamConsumer, StreamReader, StreamResult,
    },
};
use wasmtime_wasi::{
    filesystem::{Descriptor, WasiFilesystem, WasiFilesystemView},
    p3::{
        bindings::filesystem::types::{
            DescriptorFlags, DescriptorType, ErrorCode, HostDescriptorWithStore, NewTimestamp, OpenFlags, PathFlags,
        },
        filesystem::{FilesystemError, FilesystemResult},
    },
};

use super::{Intent, Operation, Target, add_device, admit, device, device_dir, drop_descriptor, host_file, reserve};
use crate::{
    filesystem::{
        Filesystem,
        devices::{self, OpenRequest, lookup::GuestPath, p3::Completion},
    },
    instance::InstanceState,
    linking::to_wit,
};

pub(super) const INTERFACE: &str = "wasi:filesystem/types@0.3.0";

/// The most that a stream copies out of the guest's memory for one write, as in wasmtime.
const WRITE_BYTES_MAX: usize = 8 << 10;

type Store<'a> = StoreContextMut<'a, InstanceState>;
type Fd = Resource<Descriptor>;
type Files = Accessor<InstanceState, WasiFilesystem>;

#[inline]
pub(super) fn add_to_linker(linker: &mut Linker<InstanceState>) -> wasmtime::Result<()> {
    let types = &mut linker.instance(INTERFACE)?;
    types.resource("descriptor", ResourceType::host::<Descriptor>(), drop_descriptor)?;
    types.func_wrap("[method]descriptor.read-via-stream", |store: Store<'_>, (fd, offset): (Fd, u64)| {
        let streams = match device(store.data(), &fd) {
            Some(device) => devices::p3::read_stream(store, device),
            None => {
                let access = Access::<InstanceState, WasiFilesystem>::new(store, InstanceState::filesystem);
                WasiFilesystem::read_via_stream(access, fd, offset)
            }
        };
        Ok((streams?,))
    })?;
    types.func_wrap(
        "[method]descriptor.write-via-stream",
        |store: Store<'_>, (fd, data, offset): (Fd, StreamReader<u8>, u64)| {
            Ok((write_stream(store, fd, data, Position::At(offset))?,))
        },
    )?;
    types
        .func_wrap("[method]descriptor.append-via-stream", |store: Store<'_>, (fd, data): (Fd, StreamReader<u8>)| {
            Ok((write_stream(store, fd, data, Position::End)?,))
        })?;

    define(types, "set-size", |files, (fd, size): (Fd, u64)| {
        Box::pin(async move {
            let _reservation = reserve(target(files, &fd)?, Operation::SetSize(size)).await?;
            WasiFilesystem::set_size(files, fd, size).await
        })
    })?;

    define(types, "stat-at", |files, (dir, flags, path): (Fd, PathFlags, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Lookup);
            let (filesystem, guest_path) = guest_path(files, &dir, flags, &path)?;
            let is_device = filesystem.is_device(guest_path).await;
            let mut stat = WasiFilesystem::stat_at(files, dir, flags, path).await?;
            if is_device {
                stat.type_ = DescriptorType::CharacterDevice;
            }
            Ok(stat)
        })
    })?;
    define(types, "readlink-at", |files, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Lookup);
            WasiFilesystem::readlink_at(files, dir, path).await
        })
    })?;
    define(types, "metadata-hash-at", |files, (dir, flags, path): (Fd, PathFlags, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Lookup);
            WasiFilesystem::metadata_hash_at(files, dir, flags, path).await
        })
    })?;
    define(
        types,
        "set-times-at",
        |files, (dir, flags, path, accessed, modified): (Fd, PathFlags, String, NewTimestamp, NewTimestamp)| {
            Box::pin(async move {
                let (dir, path) = locate(files, dir, path, Intent::Lookup);
                WasiFilesystem::set_times_at(files, dir, flags, path, accessed, modified).await
            })
        },
    )?;
    define(types, "remove-directory-at", |files, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Change);
            WasiFilesystem::remove_directory_at(files, dir, path).await
        })
    })?;
    define(types, "unlink-file-at", |files, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Change);
            WasiFilesystem::unlink_file_at(files, dir, path).await
        })
    })?;
    define(types, "open-at", |files, params| Box::pin(open_at(files, params)))?;
    define(types, "create-directory-at", |files, (dir, path): (Fd, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Change);
            let _reservation = reserve(target(files, &dir)?, Operation::Create(path.clone())).await?;
            WasiFilesystem::create_directory_at(files, dir, path).await
        })
    })?;
    define(types, "symlink-at", |files, (dir, old_path, path): (Fd, String, String)| {
        Box::pin(async move {
            let (dir, path) = locate(files, dir, path, Intent::Change);
            let _reservation = reserve(target(files, &dir)?, Operation::Create(path.clone())).await?;
            WasiFilesystem::symlink_at(files, dir, old_path, path).await
        })
    })?;
    define(types, "link-at", |files, (old_dir, flags, old_path, dir, path): (Fd, PathFlags, String, Fd, String)| {
        Box::pin(async move {
            let (old_dir, old_path) = locate(files, old_dir, old_path, Intent::Lookup);
            let (dir, path) = locate(files, dir, path, Intent::Change);
            let _reservation = reserve(target(files, &dir)?, Operation::Create(path.clone())).await?;
            WasiFilesystem::link_at(files, old_dir, flags, old_path, dir, path).await
        })
    })?;
    define(types, "rename-at", |files, (old_dir, old_path, dir, path): (Fd, String, Fd, String)| {
        Box::pin(async move {
            let (old_dir, old_path) = locate(files, old_dir, old_path, Intent::Change);
            let (dir, path) = locate(files, dir, path, Intent::Change);
            let _reservation = reserve(target(files, &dir)?, Operation::Rename(path.clone())).await?;
            WasiFilesystem::rename_at(files, old_dir, old_path, dir, path).await
        })
    })
}

async fn open_at(
    files: &Files,
    (dir, path_flags, path, open_flags, flags): (Fd, PathFlags, String, OpenFlags, DescriptorFlags),
) -> FilesystemResult<Fd> {
    let (dir, path) = locate(files, dir, path, Intent::of_open(open_flags.contains(OpenFlags::CREATE)));
    let acquire = || files.with(|mut access| access.data_mut().file_permits.acquire());
    let permit = acquire()?;
    let (filesystem, guest_path) = guest_path(files, &dir, path_flags, &path)?;
    if let Some(device) = filesystem.find_device(guest_path).await? {
        let request = OpenRequest {
            read: flags.contains(DescriptorFlags::READ),
            write: flags.contains(DescriptorFlags::WRITE),
            directory: open_flags.contains(OpenFlags::DIRECTORY),
            create_new: open_flags.contains(OpenFlags::CREATE | OpenFlags::EXCLUSIVE),
        };
        let opened = device.open(filesystem.supervisor().clone(), request, acquire()?).await?;
        return Ok(files.with(|mut access| add_device(access.data_mut(), opened, permit))?);
    }

    let fd = if let Some(devices) = files.with(|mut access| device_dir(access.data_mut(), &dir, &path)) {
        let opened = WasiFilesystem::open_at(files, Fd::new_borrow(devices), path_flags, path, open_flags, flags).await;
        files.with(|mut access| access.get().table.delete(Fd::new_own(devices))).map_err(FilesystemError::trap)?;
        opened?
    } else {
        let target = target(files, &dir)?.filter(|_| open_flags.contains(OpenFlags::CREATE));
        let _reservation = reserve(target, Operation::Create(path.clone())).await?;
        WasiFilesystem::open_at(files, dir, path_flags, path, open_flags, flags).await?
    };
    Ok(files.with(|mut access| admit(access.data_mut(), fd, permit))?)
}

fn locate(files: &Files, dir: Fd, path: String, intent: Intent) -> (Fd, String) {
    files.with(|mut access| super::locate(access.data_mut(), dir, path, intent))
}

fn guest_path<'a>(
    files: &Files,
    dir: &Fd,
    flags: PathFlags,
    path: &'a str,
) -> FilesystemResult<(Arc<Filesystem>, GuestPath<'a>)> {
    files.with(|mut access| {
        let state = access.data_mut();
        let dir = host_file(state.table.get(dir).map_err(FilesystemError::trap)?).clone();
        Ok((state.files.clone(), GuestPath { dir, path, follows_symlink: flags.contains(PathFlags::SYMLINK_FOLLOW) }))
    })
}

/// Defines an async method of `descriptor`.
fn define<P, R>(
    types: &mut LinkerInstance<'_, InstanceState>,
    name: &str,
    method: fn(&Files, P) -> BoxFuture<'_, FilesystemResult<R>>,
) -> wasmtime::Result<()>
where
    P: ComponentNamedList + Lift + Send + 'static,
    R: 'static,
    (Result<R, ErrorCode>,): ComponentNamedList + Lower,
{
    types.func_wrap_concurrent(&format!("[method]descriptor.{name}"), move |accessor, params: P| {
        Box::pin(async move {
            let files = accessor.with_getter::<WasiFilesystem>(InstanceState::filesystem);
            to_wit(method(&files, params).await)
        })
    })
}

fn target(files: &Files, fd: &Fd) -> FilesystemResult<Option<Target>> {
    files.with(|mut access| {
        let state = access.data_mut();
        Ok(Target::new(state.files.quota(), state.table.get(fd).map_err(FilesystemError::trap)?))
    })
}

fn write_stream(
    mut store: Store<'_>,
    fd: Fd,
    data: StreamReader<u8>,
    position: Position,
) -> wasmtime::Result<FutureReader<Result<(), ErrorCode>>> {
    if let Some(device) = device(store.data(), &fd) {
        return devices::p3::write_stream(store, device, data);
    }

    let state = store.data();
    let descriptor = state.table.get(&fd)?;
    let is_file = matches!(descriptor, Descriptor::File(_));
    let Some(target) = Target::new(state.files.quota(), descriptor).filter(|_| is_file) else {
        // wasmtime reports why the descriptor cannot be written.
        let access = Access::<InstanceState, WasiFilesystem>::new(store.as_context_mut(), InstanceState::filesystem);
        return WasiFilesystem::append_via_stream(access, fd, data);
    };

    let (sender, receiver) = oneshot::channel();
    data.pipe(&mut store, FileConsumer { target, position, write: None, result: Completion(Some(sender)) })?;
    FutureReader::new(&mut store, receiver)
}

struct FileConsumer {
    target: Target,
    position: Position,
    /// The write in flight, and its length.
    write: Option<(JoinHandle<io::Result<Position>>, usize)>,
    result: Completion,
}

impl StreamConsumer<InstanceState> for FileConsumer {
    type Item = u8;

    /// A write cannot be interrupted, so a request to finish early waits for it too.
    fn poll_consume(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        store: Store<'_>,
        source: Source<'_, u8>,
        _finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let this = self.get_mut();
        let mut source = source.as_direct(store);
        let remaining = source.remaining()?;
        let (task, length) = this.write.get_or_insert_with(|| {
            let bytes = remaining[..remaining.len().min(WRITE_BYTES_MAX)].to_vec();
            let length = bytes.len();
            let target = this.target.clone();
            let position = this.position;
            let write = move || {
                let _reservation = target.reserve_blocking(Operation::Write(position, length))?;
                target.write_all(position, &bytes)
            };
            (tokio::task::spawn_blocking(write), length)
        });

        let written = ready!(task.poll_unpin(context));
        let length = *length;
        this.write = None;
        Poll::Ready(Ok(match written? {
            Ok(position) => {
                source.mark_read(length);
                this.position = position;
                StreamResult::Completed
            }
            Err(error) => this.result.finish(Err(error.into())),
        }))
    }
}
