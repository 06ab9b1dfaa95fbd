//! The shadowed functions of WASI preview 1 and of `wasi_unstable`, in which they have the same ABI.
//!
//! wasmtime's table of file descriptors is private, so [`OpenFiles`] mirrors it. `fd_allocate` needs no quota, because wasmtime does
//! not support it.

use std::{
    collections::HashMap,
    fs::File,
    sync::{Arc, Weak},
};

use disk_quota::{Position, Reservation};
use wasmtime::{AsContextMut, Caller, Extern, Linker, bail, error::Context as _};
use wasmtime_wasi::{
    WasiView,
    filesystem::Descriptor,
    p1::{
        WasiP1Ctx,
        types::{Ciovec, Errno, Fd, Fdflags, Oflags},
        wasi_snapshot_preview1::{self as abi, WasiSnapshotPreview1},
    },
    p2::bindings::filesystem::types::ErrorCode,
};
use wiggle::{GuestMemory, GuestPtr};

use super::{Operation, Target, host_file, is_writable, reserve};
use crate::{
    filesystem::{FilePermits, Filesystem},
    instance::ModuleState,
};

const SUCCESS: i32 = Errno::Success as i32;
/// The preopens follow stdin, stdout and stderr.
const FIRST_PREOPEN: i32 = 3;
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: u32 = 4096;

/// The files and directories of an instance, by file descriptor.
pub(crate) struct OpenFiles {
    filesystem: Arc<Filesystem>,
    files: HashMap<i32, OpenFile>,
}

struct OpenFile {
    /// Weak, so that `fd_close` closes the file. It also marks the file as known.
    file: Weak<File>,
    is_writable: bool,
    appends: bool,
}

impl OpenFiles {
    /// Records the preopens of a new context.
    pub fn new(filesystem: Arc<Filesystem>, wasi: &mut WasiP1Ctx) -> Self {
        // The first call on any file descriptor adds the preopens to the resource table. Stdin is not seekable, so this one fails.
        let _ = wasi.fd_tell(&mut GuestMemory::Unshared(&mut []), Fd::from(0));
        Self { filesystem, files: (FIRST_PREOPEN..).zip(unknown_files(wasi, false)).collect() }
    }

    fn target(&self, fd: i32) -> Option<Target> {
        let open = self.files.get(&fd).filter(|open| open.is_writable)?;
        Some(Target { quota: self.filesystem.quota().clone(), file: open.file.upgrade()? })
    }
}

/// Returns the entries of the resource table that no [`OpenFile`] refers to.
fn unknown_files(wasi: &mut WasiP1Ctx, appends: bool) -> impl Iterator<Item = OpenFile> {
    let descriptors = wasi.ctx().table.iter_mut().filter_map(|entry| entry.downcast_ref::<Descriptor>());
    descriptors.filter(|descriptor| Arc::weak_count(host_file(descriptor)) == 0).map(move |descriptor| OpenFile {
        file: Arc::downgrade(host_file(descriptor)),
        is_writable: is_writable(descriptor),
        appends,
    })
}

/// Defines the function `$name`. Its body sees the [`Call`] and the arguments, and returns the errno.
macro_rules! shadow {
    ($linker:ident, $module:ident, $name:ident, |$call:ident, $($argument:ident: $type:ty),+| $body:expr) => {
        $linker.func_wrap_async(
            $module,
            stringify!($name),
            |mut caller: Caller<'_, ModuleState>, ($($argument,)+): ($($type,)+)| {
                Box::new(async move {
                    let export = caller.get_export("memory");
                    let mut $call = Call::new(&mut caller, export.as_ref())?;
                    wasmtime::Result::<i32>::Ok($body)
                })
            },
        )?;
    };
}

/// Defines the function `$name` as wasmtime's, preceded by the reservation `$reserve`.
macro_rules! metered {
    ($linker:ident, $module:ident, $name:ident, |$call:ident, $($argument:ident: $type:ty),+| $reserve:expr) => {
        shadow!($linker, $module, $name, |$call, $($argument: $type),+| match $reserve.await {
            Ok(_reservation) => abi::$name($call.wasi, &mut $call.memory, $($argument),+).await?,
            Err(errno) => errno as i32,
        })
    };
}

/// Shadows the functions of `module`, which must be in `linker` already.
pub(crate) fn add_to_linker(linker: &mut Linker<ModuleState>, module: &str) -> wasmtime::Result<()> {
    metered!(linker, module, fd_write, |call, fd: i32, iovs: i32, count: i32, out: i32| {
        call.reserve_write(fd, iovs, count, None)
    });
    metered!(linker, module, fd_pwrite, |call, fd: i32, iovs: i32, count: i32, offset: i64, out: i32| {
        call.reserve_write(fd, iovs, count, Some(offset.cast_unsigned()))
    });
    metered!(linker, module, fd_filestat_set_size, |call, fd: i32, size: i64| {
        call.reserve(fd, Operation::SetSize(size.cast_unsigned()))
    });
    metered!(linker, module, path_create_directory, |call, dir: i32, path: i32, length: i32| {
        call.reserve(dir, Operation::Create(call.path(path, length)))
    });
    metered!(linker, module, path_symlink, |call, old: i32, old_length: i32, dir: i32, path: i32, length: i32| {
        call.reserve(dir, Operation::Create(call.path(path, length)))
    });
    metered!(linker, module, path_link, |call,
                                         old_dir: i32,
                                         flags: i32,
                                         old: i32,
                                         old_length: i32,
                                         dir: i32,
                                         path: i32,
                                         length: i32| {
        call.reserve(dir, Operation::Create(call.path(path, length)))
    });
    metered!(linker, module, path_rename, |call,
                                           old_dir: i32,
                                           old: i32,
                                           old_length: i32,
                                           dir: i32,
                                           path: i32,
                                           length: i32| {
        call.reserve(dir, Operation::Rename(call.path(path, length)))
    });

    shadow!(linker, module, path_open, |call,
                                        dir: i32,
                                        lookup: i32,
                                        path: i32,
                                        length: i32,
                                        oflags: i32,
                                        rights: i64,
                                        inherited: i64,
                                        fdflags: i32,
                                        out: i32| {
        let guest_dir = call.open.files.get(&dir).and_then(|open| open.file.upgrade());
        let devices = guest_dir.as_ref().and_then(|dir| call.open.filesystem.device_dir(dir, &call.path(path, length)));
        let mut _reservation = Reservation::default();
        if devices.is_none() && oflags & i32::from(Oflags::CREAT.bits()) != 0 {
            match call.reserve(dir, Operation::Create(call.path(path, length))).await {
                Ok(reservation) => _reservation = reservation,
                Err(errno) => return Ok(errno as i32),
            }
        }

        let Ok(permit) = call.permits.acquire() else { return Ok(Errno::Mfile as i32) };
        // Preview 1 cannot open a file in a directory that has no descriptor. The guest does not run until the swap is undone.
        let swapped = guest_dir.zip(devices).and_then(|(dir, devices)| swap(call.wasi, &dir, devices));
        let memory = &mut call.memory;
        let errno =
            abi::path_open(call.wasi, memory, dir, lookup, path, length, oflags, rights, inherited, fdflags, out)
                .await?;
        if let Some((devices, original)) = swapped {
            swap(call.wasi, &devices, original);
        }

        if errno == SUCCESS {
            let fd = memory.read(GuestPtr::<i32>::new(out.cast_unsigned()))?;
            let file = unknown_files(call.wasi, appends(fdflags)).next().context("the opened file has no resource")?;
            call.permits.attach(file.file.clone(), permit);
            call.open.files.insert(fd, file);
        }
        errno
    });
    shadow!(linker, module, fd_fdstat_set_flags, |call, fd: i32, fdflags: i32| {
        let errno = abi::fd_fdstat_set_flags(call.wasi, &mut call.memory, fd, fdflags)?;
        if let Some(file) = call.open.files.get_mut(&fd).filter(|_| errno == SUCCESS) {
            file.appends = appends(fdflags);
        }
        errno
    });
    shadow!(linker, module, fd_renumber, |call, from: i32, to: i32| {
        let errno = abi::fd_renumber(call.wasi, &mut call.memory, from, to).await?;
        if errno == SUCCESS {
            match call.open.files.remove(&from) {
                Some(file) => call.open.files.insert(to, file),
                None => call.open.files.remove(&to),
            };
        }
        errno
    });
    Ok(())
}

/// Replaces the table's entry for `file`. Returns the arguments that undo that.
fn swap(wasi: &mut WasiP1Ctx, file: &Arc<File>, replacement: Descriptor) -> Option<(Arc<File>, Descriptor)> {
    let mut descriptors = wasi.ctx().table.iter_mut().filter_map(|entry| entry.downcast_mut::<Descriptor>());
    let entry = descriptors.find(|descriptor| Arc::ptr_eq(host_file(descriptor), file))?;
    Some((host_file(&replacement).clone(), std::mem::replace(entry, replacement)))
}

fn appends(fdflags: i32) -> bool {
    fdflags & i32::from(Fdflags::APPEND.bits()) != 0
}

/// The state that a host function works on.
struct Call<'a> {
    wasi: &'a mut WasiP1Ctx,
    open: &'a mut OpenFiles,
    permits: &'a mut FilePermits,
    memory: GuestMemory<'a>,
}

impl<'a> Call<'a> {
    /// Does what wasmtime's own definitions do before they call `abi`. The engine does not support shared memories.
    fn new(caller: &'a mut Caller<'_, ModuleState>, export: Option<&Extern>) -> wasmtime::Result<Self> {
        let Some(Extern::Memory(memory)) = export else { bail!("missing required memory export") };
        let fuel = caller.as_context_mut().hostcall_fuel();
        let (memory, state) = memory.data_and_store_mut(caller);
        state.wasi.set_hostcall_fuel(fuel);
        Ok(Self {
            wasi: &mut state.wasi,
            open: &mut state.open_files,
            permits: &mut state.file_permits,
            memory: GuestMemory::Unshared(memory),
        })
    }

    /// Returns an empty path, which never exists, for an invalid one.
    fn path(&self, pointer: i32, length: i32) -> String {
        let path = GuestPtr::<str>::new((pointer.cast_unsigned(), length.cast_unsigned().min(PATH_BYTES_MAX)));
        self.memory.as_cow_str(path).map(String::from).unwrap_or_default()
    }

    fn reserve(&self, fd: i32, operation: Operation) -> impl Future<Output = Result<Reservation, Errno>> + use<> {
        let reserved = reserve(self.open.target(fd), operation);
        async { reserved.await.map_err(|error| ErrorCode::from(error).into()) }
    }

    async fn reserve_write(
        &mut self,
        fd: i32,
        iovs: i32,
        count: i32,
        offset: Option<u64>,
    ) -> Result<Reservation, Errno> {
        let Some(file) = self.open.files.get(&fd) else { return Ok(Reservation::default()) };
        let position = match offset {
            _ if file.appends => Position::End,
            Some(offset) => Position::At(offset),
            None => self.wasi.fd_tell(&mut self.memory, Fd::from(fd)).map_or(Position::End, Position::At),
        };

        // wasmtime writes only the first buffer that is not empty, and traps on an invalid pointer.
        let buffers = GuestPtr::<[Ciovec]>::new((iovs.cast_unsigned(), count.cast_unsigned()));
        let length = buffers
            .iter()
            .map_while(|buffer| self.memory.read(buffer.ok()?).ok())
            .find_map(|buffer| (buffer.buf_len > 0).then_some(buffer.buf_len as usize));
        self.reserve(fd, Operation::Write(position, length.unwrap_or(0))).await
    }
}
