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
        types::{Ciovec, Errno, Error, Fd, Fdflags, Filetype, Lookupflags, Oflags, Rights},
        wasi_snapshot_preview1::{self as abi, WasiSnapshotPreview1},
    },
    p2::bindings::filesystem::types::ErrorCode,
};
use wiggle::{GuestMemory, GuestPtr};

use super::{Operation, Target, host_file, is_writable, reserve};
use crate::{
    fairness::Permit,
    filesystem::{
        DEV, FilePermits, Filesystem,
        devices::{
            self, Device, OpenRequest,
            lookup::{self, GuestPath},
            p1::{OpenDevice, OpenDevices, to_errno},
            standard,
        },
        redirect::{Intent, ROOT, has_entry, missing_name},
    },
    instance::ModuleState,
};

const SUCCESS: i32 = Errno::Success as i32;
/// The preopens follow stdin, stdout and stderr.
const FIRST_PREOPEN: i32 = 3;
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: u32 = 4096;
/// The offset of `filetype` in a `filestat`.
const FILETYPE_OFFSET: u32 = 16;

/// The files and directories of an instance, by file descriptor.
pub(crate) struct OpenFiles {
    filesystem: Arc<Filesystem>,
    files: HashMap<i32, OpenFile>,
    /// In their original order, since the guest can close and renumber them.
    preopens: Vec<Weak<File>>,
    devices: OpenDevices,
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
        let opened: Vec<_> = unknown_files(wasi, false).collect();
        let preopens = opened.iter().map(|open| open.file.clone()).collect();
        Self { filesystem, files: (FIRST_PREOPEN..).zip(opened).collect(), preopens, devices: OpenDevices::new() }
    }

    /// Returns the preopen that `path` belongs to instead of `dir`, and the suffix of `path` to resolve in it.
    fn redirect<'p>(&self, dir: i32, path: &'p str, intent: Intent) -> Option<(i32, &'p str)> {
        let preopen = |index: usize| self.preopens.get(index)?.upgrade();
        let dir = self.files.get(&dir)?.file.upgrade()?;
        let root = self
            .filesystem
            .working_dir_index()
            .and_then(preopen)
            .filter(|working_dir| Arc::ptr_eq(working_dir, &dir))
            .and_then(|_| missing_name(&dir, path, intent))
            .and_then(|name| preopen(ROOT).filter(|root| has_entry(root, name)));

        let mount = self.filesystem.find_mount(root.as_ref().unwrap_or(&dir), path, intent);
        let (index, rest) = mount.or(root.map(|_| (ROOT, path)))?;
        let target = Arc::downgrade(&preopen(index)?);
        self.files.iter().find(|(_, open)| open.file.ptr_eq(&target)).map(|(fd, _)| (*fd, rest))
    }

    fn guest_path<'a>(&self, dir: i32, lookup: i32, path: &'a str) -> Option<GuestPath<'a>> {
        let follows_symlink = lookup.cast_unsigned() & Lookupflags::SYMLINK_FOLLOW.bits() != 0;
        Some(GuestPath { dir: self.files.get(&dir)?.file.upgrade()?, path, follows_symlink })
    }

    fn target(&self, fd: i32) -> Option<Target> {
        let open = self.files.get(&fd).filter(|open| open.is_writable)?;
        Some(Target { quota: self.filesystem.quota().clone(), file: open.file.upgrade()? })
    }
}

/// Returns the entries of the resource table that no [`OpenFile`] refers to.
fn unknown_files(wasi: &mut WasiP1Ctx, appends: bool) -> impl Iterator<Item = OpenFile> {
    let descriptors = wasi.ctx().table.iter().filter_map(|(_, entry)| entry.entry().downcast_ref::<Descriptor>());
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

/// Defines the function `$name` as wasmtime's, preceded by the redirects of its paths and the reservation `$reserve`.
macro_rules! metered {
    (
        $linker:ident, $module:ident, $name:ident,
        $([$dir:ident, $path:ident, $length:ident, $intent:ident],)*
        |$call:ident, $($argument:ident: $type:ty),+| $reserve:expr
    ) => {
        shadow!($linker, $module, $name, |$call, $($argument: $type),+| {
            $(let ($dir, $path, $length) = $call.locate($dir, $path, $length, Intent::$intent);)*
            match $reserve.await {
                Ok(_reservation) => abi::$name($call.wasi, &mut $call.memory, $($argument),+).await?,
                Err(errno) => errno as i32,
            }
        })
    };
}

/// Shadows the functions of `module`, which must be in `linker` already.
#[inline]
pub(crate) fn add_to_linker(linker: &mut Linker<ModuleState>, module: &str) -> wasmtime::Result<()> {
    shadow!(linker, module, fd_read, |call, fd: i32, iovs: i32, count: i32, out: i32| {
        match call.open.devices.get(&fd) {
            Some(device) => {
                let read = device.read(&mut call.memory, array(iovs, count)).await;
                call.finish(read, out)?
            }
            None => abi::fd_read(call.wasi, &mut call.memory, fd, iovs, count, out).await?,
        }
    });
    shadow!(linker, module, fd_write, |call, fd: i32, iovs: i32, count: i32, out: i32| {
        if let Some(device) = call.open.devices.get(&fd) {
            let written = device.write(&mut call.memory, array(iovs, count)).await;
            return call.finish(written, out);
        }
        match call.reserve_write(fd, iovs, count, None).await {
            Ok(_reservation) => abi::fd_write(call.wasi, &mut call.memory, fd, iovs, count, out).await?,
            Err(errno) => errno as i32,
        }
    });
    metered!(linker, module, fd_pwrite, |call, fd: i32, iovs: i32, count: i32, offset: i64, out: i32| {
        call.reserve_write(fd, iovs, count, Some(offset.cast_unsigned()))
    });
    metered!(linker, module, fd_filestat_set_size, |call, fd: i32, size: i64| {
        call.reserve(fd, Operation::SetSize(size.cast_unsigned()))
    });
    metered!(
        linker,
        module,
        path_create_directory,
        [dir, path, length, Change],
        |call, dir: i32, path: i32, length: i32| call.reserve(dir, Operation::Create(call.path(path, length)))
    );
    metered!(
        linker,
        module,
        path_symlink,
        [dir, path, length, Change],
        |call, old: i32, old_length: i32, dir: i32, path: i32, length: i32| {
            call.reserve(dir, Operation::Create(call.path(path, length)))
        }
    );
    metered!(
        linker,
        module,
        path_link,
        [old_dir, old, old_length, Lookup],
        [dir, path, length, Change],
        |call, old_dir: i32, flags: i32, old: i32, old_length: i32, dir: i32, path: i32, length: i32| {
            call.reserve(dir, Operation::Create(call.path(path, length)))
        }
    );
    metered!(
        linker,
        module,
        path_rename,
        [old_dir, old, old_length, Change],
        [dir, path, length, Change],
        |call, old_dir: i32, old: i32, old_length: i32, dir: i32, path: i32, length: i32| {
            call.reserve(dir, Operation::Rename(call.path(path, length)))
        }
    );

    shadow!(linker, module, path_remove_directory, |call, dir: i32, path: i32, length: i32| {
        let (dir, path, length) = call.locate(dir, path, length, Intent::Change);
        abi::path_remove_directory(call.wasi, &mut call.memory, dir, path, length).await?
    });
    shadow!(linker, module, path_unlink_file, |call, dir: i32, path: i32, length: i32| {
        let (dir, path, length) = call.locate(dir, path, length, Intent::Change);
        abi::path_unlink_file(call.wasi, &mut call.memory, dir, path, length).await?
    });
    shadow!(linker, module, path_readlink, |call,
                                            dir: i32,
                                            path: i32,
                                            length: i32,
                                            buffer: i32,
                                            size: i32,
                                            out: i32| {
        match call.locate(dir, path, length, Intent::Lookup) {
            (_, _, 0) if length != 0 => Errno::Inval as i32,
            (dir, path, length) => {
                abi::path_readlink(call.wasi, &mut call.memory, dir, path, length, buffer, size, out).await?
            }
        }
    });
    shadow!(
        linker,
        module,
        path_filestat_set_times,
        |call, dir: i32, lookup: i32, path: i32, length: i32, accessed: i64, modified: i64, flags: i32| {
            let (dir, path, length) = call.locate(dir, path, length, Intent::Change);
            let memory = &mut call.memory;
            abi::path_filestat_set_times(call.wasi, memory, dir, lookup, path, length, accessed, modified, flags)
                .await?
        }
    );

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
        let Ok(permit) = call.permits.acquire() else { return Ok(Errno::Mfile as i32) };
        let creates = oflags & i32::from(Oflags::CREAT.bits()) != 0;
        let has_path = length != 0;
        let (dir, path, length) = call.locate(dir, path, length, Intent::of_open(creates));
        let name = call.path(path, length);
        let guest_path = call.open.guest_path(dir, lookup, &name);
        let guest_dir = guest_path.as_ref().map(|path| path.dir.clone());
        if let Some(guest_path) = guest_path {
            match call.open.filesystem.find_device(guest_path).await {
                Ok(None) => {}
                Ok(Some(device)) => {
                    let opened = call.open_device(dir, device, open_request(oflags, rights), fdflags, permit).await;
                    return call.finish(opened, out);
                }
                Err(error) => return Ok(to_errno(error) as i32),
            }
        }

        let devices = guest_dir.as_ref().and_then(|dir| call.open.filesystem.device_dir(dir, &name));
        let mut _reservation = Reservation::default();
        if devices.is_none() && creates {
            match call.reserve(dir, Operation::Create(name)).await {
                Ok(reservation) => _reservation = reservation,
                Err(errno) => return Ok(errno as i32),
            }
        }

        // Preview 1 cannot open a file in a directory that has no descriptor. The guest does not run until the swap is undone.
        let swapped = guest_dir.zip(devices).and_then(|(dir, devices)| swap(call.wasi, &dir, devices));
        let errno = if has_path && length == 0 {
            let opened = call.reopen_dir(dir).await;
            call.finish(opened, out)?
        } else {
            let memory = &mut call.memory;
            abi::path_open(call.wasi, memory, dir, lookup, path, length, oflags, rights, inherited, fdflags, out)
                .await?
        };
        if let Some((devices, original)) = swapped {
            swap(call.wasi, &devices, original);
        }

        if errno == SUCCESS {
            let memory = &mut call.memory;
            let fd = memory.read(GuestPtr::<i32>::new(out.cast_unsigned()))?;
            let file = unknown_files(call.wasi, appends(fdflags)).next().context("the opened file has no resource")?;
            if let Some(Err(error)) = file.file.upgrade().map(|file| lookup::check_opened(&file)) {
                abi::fd_close(call.wasi, memory, fd).await?;
                return Ok(to_errno(error) as i32);
            }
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
        if let Some(device) = call.open.devices.get_mut(&fd).filter(|_| errno == SUCCESS) {
            device.is_nonblocking = is_nonblocking(fdflags);
        }
        errno
    });
    shadow!(linker, module, fd_close, |call, fd: i32| {
        call.open.devices.remove(&fd);
        abi::fd_close(call.wasi, &mut call.memory, fd).await?
    });
    shadow!(linker, module, fd_renumber, |call, from: i32, to: i32| {
        let errno = abi::fd_renumber(call.wasi, &mut call.memory, from, to).await?;
        if errno == SUCCESS {
            renumber(&mut call.open.files, from, to);
            renumber(&mut call.open.devices, from, to);
        }
        errno
    });
    Ok(())
}

/// Shadows the functions whose ABI differs in `wasi_unstable`, where a device therefore cannot be polled.
#[inline]
pub(crate) fn add_snapshot_1_to_linker(linker: &mut Linker<ModuleState>) -> wasmtime::Result<()> {
    let module = "wasi_snapshot_preview1";
    shadow!(linker, module, poll_oneoff, |call, subscriptions: i32, events: i32, count: i32, out: i32| {
        let list = array(subscriptions, count);
        if devices::p1::polls_device(&call.open.devices, &call.memory, list) {
            let events = GuestPtr::new(events.cast_unsigned());
            let ready = devices::p1::poll(&call.open.devices, call.wasi, &mut call.memory, list, events).await;
            return call.finish(ready, out);
        }
        abi::poll_oneoff(call.wasi, &mut call.memory, subscriptions, events, count, out).await?
    });
    shadow!(linker, module, path_filestat_get, |call, dir: i32, lookup: i32, path: i32, length: i32, out: i32| {
        let has_path = length != 0;
        let (dir, path, length) = call.locate(dir, path, length, Intent::Lookup);
        if has_path && length == 0 {
            return abi::fd_filestat_get(call.wasi, &mut call.memory, dir, out).await;
        }

        let name = call.path(path, length);
        let errno = abi::path_filestat_get(call.wasi, &mut call.memory, dir, lookup, path, length, out).await?;
        if errno == SUCCESS
            && let Some(guest_path) = call.open.guest_path(dir, lookup, &name)
            && call.open.filesystem.is_device(guest_path).await
        {
            call.memory.write(GuestPtr::new(out.cast_unsigned() + FILETYPE_OFFSET), Filetype::CharacterDevice)?;
        }
        errno
    });
    Ok(())
}

fn renumber<T>(open: &mut HashMap<i32, T>, from: i32, to: i32) {
    match open.remove(&from) {
        Some(file) => open.insert(to, file),
        None => open.remove(&to),
    };
}

fn array<T>(pointer: i32, count: i32) -> GuestPtr<[T]> {
    GuestPtr::new((pointer.cast_unsigned(), count.cast_unsigned()))
}

fn open_request(oflags: i32, rights: i64) -> OpenRequest {
    let has_flags = |flags: Oflags| oflags & i32::from(flags.bits()) == i32::from(flags.bits());
    let rights = Rights::from_bits_truncate(rights.cast_unsigned());
    OpenRequest {
        read: rights.contains(Rights::FD_READ),
        write: rights.contains(Rights::FD_WRITE),
        directory: has_flags(Oflags::DIRECTORY),
        create_new: has_flags(Oflags::CREAT | Oflags::EXCL),
    }
}

fn is_nonblocking(fdflags: i32) -> bool {
    fdflags & i32::from(Fdflags::NONBLOCK.bits()) != 0
}

/// Replaces the table's entry for `file`. Returns the arguments that undo that.
fn swap(wasi: &mut WasiP1Ctx, file: &Arc<File>, replacement: Descriptor) -> Option<(Arc<File>, Descriptor)> {
    let mut descriptors =
        wasi.ctx().table.iter_mut().filter_map(|(_, entry)| entry.into_entry_mut().downcast_mut::<Descriptor>());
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

    /// Returns the directory and the path that a call applies to. The path of a mount point becomes empty.
    fn locate(&self, dir: i32, pointer: i32, length: i32, intent: Intent) -> (i32, i32, i32) {
        let path = self.path(pointer, length);
        let is_whole = !path.is_empty() && path.len() == length.cast_unsigned() as usize;
        match self.open.redirect(dir, &path, intent).filter(|_| is_whole) {
            Some((preopen, rest)) => {
                let rest = rest.len() as i32;
                (preopen, pointer.wrapping_add(length - rest), rest)
            }
            None => (dir, pointer, length),
        }
    }

    /// Returns a new file descriptor for the directory `dir`.
    async fn reopen_dir(&mut self, dir: i32) -> Result<u32, Error> {
        let mut name = *b".";
        let path = GuestPtr::<str>::new((0, name.len() as u32));
        let memory = &mut GuestMemory::Unshared(&mut name);
        let lookup = Lookupflags::empty();
        let flags = Fdflags::empty();
        let opened = self
            .wasi
            .path_open(memory, dir.into(), lookup, path, Oflags::DIRECTORY, Rights::FD_READ, Rights::empty(), flags)
            .await;
        Ok(opened?.into())
    }

    /// Stores the result of a function at `out`, and returns its errno.
    fn finish(&mut self, result: Result<u32, Error>, out: i32) -> wasmtime::Result<i32> {
        match result {
            Ok(value) => {
                self.memory.write(GuestPtr::new(out.cast_unsigned()), value)?;
                Ok(SUCCESS)
            }
            Err(error) => Ok(error.downcast()? as i32),
        }
    }

    /// Returns the device's file descriptor. Only wasmtime's `path_open` allocates one, so it opens `/dev/null`, which the device then
    /// replaces in the resource table.
    async fn open_device(
        &mut self,
        dir: i32,
        device: Device,
        request: OpenRequest,
        fdflags: i32,
        permit: Permit,
    ) -> Result<u32, Error> {
        let device_permit = self.permits.acquire().map_err(|_| Errno::Mfile)?;
        let supervisor = self.open.filesystem.supervisor().clone();
        let (descriptor, file) = device.open(supervisor, request, device_permit).await.map_err(to_errno)?;
        let is_nonblocking = is_nonblocking(fdflags);

        let guest_dir = self.open.files.get(&dir).and_then(|open| open.file.upgrade()).ok_or(Errno::Badf)?;
        let host_dir = standard::host_dir(DEV).map_err(to_errno)?;
        let (host_dir, guest_dir) = swap(self.wasi, &guest_dir, host_dir).ok_or(Errno::Badf)?;
        let mut name = *b"null";
        let path = GuestPtr::<str>::new((0, name.len() as u32));
        let memory = &mut GuestMemory::Unshared(&mut name);
        let flags = if is_nonblocking { Fdflags::NONBLOCK } else { Fdflags::empty() };
        let lookup = Lookupflags::empty();
        let opened = self
            .wasi
            .path_open(memory, dir.into(), lookup, path, Oflags::empty(), Rights::FD_READ, Rights::empty(), flags)
            .await;
        swap(self.wasi, &host_dir, guest_dir);
        let fd = opened?;

        let null = unknown_files(self.wasi, false).next().and_then(|null| null.file.upgrade()).ok_or(Errno::Badf)?;
        let handle = Arc::downgrade(host_file(&descriptor));
        swap(self.wasi, &null, descriptor);
        self.permits.attach(handle.clone(), permit);
        self.open.files.insert(fd.into(), OpenFile { file: handle, is_writable: false, appends: false });
        self.open.devices.insert(fd.into(), OpenDevice { file, is_nonblocking });
        Ok(fd.into())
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
        let buffers = array::<Ciovec>(iovs, count);
        let length = buffers
            .iter()
            .map_while(|buffer| self.memory.read(buffer.ok()?).ok())
            .find_map(|buffer| (buffer.buf_len > 0).then_some(buffer.buf_len as usize));
        self.reserve(fd, Operation::Write(position, length.unwrap_or(0))).await
    }
}
