//! Serves a [`Disk`] through FUSE.
//!
//! Each write, fsync and directory operation arrives as one call, except that writes above 1 MiB are split. Reads may
//! be served from the page cache. After a power cut all calls fail with EIO.

use std::{
    collections::HashMap,
    ffi::{OsStr, OsString},
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, KernelConfig, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::Mutex;

use crate::{
    disk::{Directory, Disk, File, Kind},
    power::{Call, Cut, Power},
};

/// How long the kernel may cache entries and attributes. All changes go through the kernel, so they never go stale.
const CACHE_TTL: Duration = Duration::from_secs(86400);
const GENERATION: Generation = Generation(0);
/// The number of FUSE threads. Several are needed so that a slow fsync does not block other calls.
const THREADS: usize = 4;

/// How the file system handles fsync.
#[derive(Debug, Clone, Copy, Default)]
pub struct SyncBehavior {
    /// The latency of each fsync.
    pub latency: Duration,
    /// Makes fsync succeed without persisting anything.
    pub ignore_fsync: bool,
}

/// A mounted disk. Dropping it unmounts the disk.
pub struct Mount {
    state: Arc<Mutex<State>>,
    session: Option<BackgroundSession>,
}

/// The disk and its power state, under one lock so that a cut is atomic with respect to changes.
struct State {
    disk: Disk,
    power: Power,
}

impl Mount {
    /// Mounts `disk` at `target`. `cut` is called once, when the power is cut or the process is due to be killed.
    ///
    /// # Errors
    /// Fails if the FUSE mount fails.
    pub fn new(
        disk: Disk,
        power: Power,
        sync_behavior: SyncBehavior,
        target: &Path,
        cut: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let state = Arc::new(Mutex::new(State { disk, power }));
        let filesystem = FuseDisk {
            state: state.clone(),
            sync_behavior,
            cut: Box::new(cut),
            listings: Mutex::default(),
            next_listing: AtomicU64::new(1),
        };

        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("power-cuts".to_owned())];
        config.n_threads = Some(THREADS);
        let session = fuser::spawn_mount(filesystem, target, &config)?;
        Ok(Self { state, session: Some(session) })
    }

    /// Replaces the planned cut. Its calls are counted from now.
    pub fn schedule(&self, cut: Cut) {
        self.state.lock().power = Power::until(Some(cut));
    }

    /// Cuts the power now.
    pub fn switch_off(&self) {
        self.state.lock().power.switch_off();
    }

    /// Unmounts and returns the disk, including its unsynced changes, and whether the power is off. All processes that
    /// use the mount must have exited.
    ///
    /// # Errors
    /// Fails if the mount is busy.
    pub fn unmount(mut self) -> io::Result<(Disk, bool)> {
        match self.session.take().map(BackgroundSession::umount_and_join) {
            // The kernel aborts the FUSE connection if a killed process still has requests pending.
            Some(Err(error)) if error.raw_os_error() == Some(nix::errno::Errno::ECONNABORTED as i32) => {}
            Some(Err(error)) => return Err(error),
            Some(Ok(())) | None => {}
        }
        let mut state = self.state.lock();
        let off = state.power.is_off();
        Ok((std::mem::take(&mut state.disk), off))
    }
}

struct FuseDisk {
    state: Arc<Mutex<State>>,
    sync_behavior: SyncBehavior,
    cut: Box<dyn Fn() + Send + Sync>,
    /// The entries of each open directory as of `opendir`, so that `readdir` offsets are stable under concurrent
    /// changes.
    listings: Mutex<HashMap<u64, Vec<(OsString, u64)>>>,
    next_listing: AtomicU64,
}

impl FuseDisk {
    /// Runs a mutating call, which counts towards the cut. Fails with EIO once the power is off.
    fn change<T>(&self, change: impl FnOnce(&mut Disk) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut state = self.state.lock();
        match state.power.call() {
            Call::Done => change(&mut state.disk),
            Call::Killed => {
                let result = change(&mut state.disk);
                (self.cut)();
                result
            }
            Call::Last { done } => {
                if done {
                    // The call fails with EIO either way.
                    let _ = change(&mut state.disk);
                }
                (self.cut)();
                Err(Errno::EIO)
            }
            Call::Refused => Err(Errno::EIO),
        }
    }

    /// Runs a read-only call. Fails with EIO once the power is off.
    fn inspect<T>(&self, inspect: impl FnOnce(&Disk) -> Result<T, Errno>) -> Result<T, Errno> {
        let state = self.state.lock();
        if state.power.is_off() { Err(Errno::EIO) } else { inspect(&state.disk) }
    }

    fn sync(&self, number: u64) -> Result<(), Errno> {
        // Writes that arrive during the fsync are not covered by it.
        let upto = self.change(|disk| Ok(disk.clock()))?;
        if !self.sync_behavior.latency.is_zero() {
            thread::sleep(self.sync_behavior.latency);
        }
        let mut state = self.state.lock();
        if state.power.is_off() {
            return Err(Errno::EIO);
        }
        if self.sync_behavior.ignore_fsync { Ok(()) } else { state.disk.sync(number, upto) }
    }

    fn attributes(disk: &Disk, number: u64) -> Result<FileAttr, Errno> {
        let inode = disk.inode(number)?;
        let (kind, size, nlink) = match &inode.kind {
            Kind::File(file) => (FileType::RegularFile, file.current.len() as u64, 1),
            Kind::Directory(_) => (FileType::Directory, 0, 2),
        };

        let time = inode.modified;
        let owner = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        Ok(FileAttr {
            ino: INodeNo(number),
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm: inode.mode,
            nlink,
            uid: owner.0,
            gid: owner.1,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    fn create_inode(&self, parent: INodeNo, name: &OsStr, mode: Mode, kind: Kind) -> Result<FileAttr, Errno> {
        self.change(|disk| {
            let number = disk.create(parent.0, name, mode.bits().into(), kind)?;
            Self::attributes(disk, number)
        })
    }
}

fn entry(reply: ReplyEntry, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, GENERATION),
        Err(error) => reply.error(error),
    }
}

fn empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for FuseDisk {
    fn init(&mut self, _: &Request, _: &mut KernelConfig) -> io::Result<()> {
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(reply, self.inspect(|disk| Self::attributes(disk, disk.lookup(parent.0, name)?)));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.inspect(|disk| Self::attributes(disk, ino.0)) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let result = self.change(|disk| {
            if let Some(mode) = changes.mode {
                disk.set_mode(ino.0, mode.bits().into())?;
            }
            if let Some(size) = changes.size {
                disk.set_length(ino.0, size)?;
            }
            Self::attributes(disk, ino.0)
        });
        match result {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        entry(reply, self.create_inode(parent, name, mode.difference(umask), Kind::Directory(Directory::default())));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(reply, self.change(|disk| disk.remove(parent.0, name, false)));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(reply, self.change(|disk| disk.remove(parent.0, name, true)));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        empty(reply, self.change(|disk| disk.rename((parent.0, name), (newparent.0, newname))));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.inspect(|_| Ok(())) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.create_inode(parent, name, mode.difference(umask), Kind::File(File::default())) {
            Ok(attributes) => {
                reply.created(&CACHE_TTL, &attributes, GENERATION, FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.inspect(|disk| disk.read(ino.0, offset, size).map(<[u8]>::to_vec)) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.change(|disk| disk.write(ino.0, offset, data)) {
            Ok(()) => reply.written(u32::try_from(data.len()).expect("the kernel sends a megabyte at most")),
            Err(error) => reply.error(error),
        }
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let dots = [(OsString::from("."), ino.0), (OsString::from(".."), ino.0)];
        match self.inspect(|disk| disk.list(ino.0)) {
            Ok(names) => {
                let number = self.next_listing.fetch_add(1, Ordering::Relaxed);
                self.listings.lock().insert(number, dots.into_iter().chain(names).collect());
                reply.opened(FileHandle(number), FopenFlags::empty());
            }
            Err(error) => reply.error(error),
        }
    }

    fn readdir(&self, _: &Request, _: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listings = self.listings.lock();
        let names = listings.get(&fh.0).map(Vec::as_slice).unwrap_or_default();
        let listed = self.inspect(|disk| {
            for (index, (name, number)) in (0_u64..).zip(names).skip(usize::try_from(offset).unwrap_or(usize::MAX)) {
                let dir = matches!(disk.inode(*number), Ok(inode) if matches!(inode.kind, Kind::Directory(_)));
                let kind = if dir { FileType::Directory } else { FileType::RegularFile };
                if reply.add(INodeNo(*number), index + 1, kind, name) {
                    break;
                }
            }
            Ok(())
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn releasedir(&self, _: &Request, _: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().remove(&fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        // Report a small disk with constant free space and no limit on inodes.
        reply.statfs(1 << 16, 1 << 15, 1 << 15, 0, 0, 4096, 255, 4096);
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let result = if mode.is_empty() {
            self.change(|disk| disk.allocate(ino.0, offset.saturating_add(length)))
        } else if mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) {
            // Preallocation or deallocation beyond EOF has no visible effect.
            Ok(())
        } else {
            Err(Errno::EOPNOTSUPP)
        };
        empty(reply, result);
    }
}
