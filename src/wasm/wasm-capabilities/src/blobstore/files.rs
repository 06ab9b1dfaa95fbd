//! Containers as directories and objects as files. Every function here blocks, apart from [`Files::run`].
//!
//! The guest may also reach the directory through its file system, so no symlink in it is followed. An object is
//! written to a locked file in `.uploads`, synced, and renamed into place.

use std::{
    ffi::CString,
    fs::File,
    io::{self, Write},
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    sync::{
        Arc, Once,
        atomic::{AtomicU64, Ordering},
    },
};

use disk_quota::{DiskQuota, Position, Purpose, Reservation};
use rustix::{
    fs::{self, AtFlags, Dir, FileType, FlockOperation, Mode, OFlags},
    io::Errno,
};

use super::{Error, backend::ObjectInfo, names::Name};
use crate::{Host, charge::Charge, data_dir::DataDir};

const UPLOADS_DIR: &str = ".uploads";

/// The directory that holds a blobstore's containers.
pub(super) struct Files {
    dir: DataDir,
    host: Arc<dyn Host>,
    stale_uploads_removed: Once,
}

impl Files {
    pub(super) fn new(dir: DataDir, host: Arc<dyn Host>) -> Self {
        Self { dir, host, stale_uploads_removed: Once::new() }
    }

    /// Runs `operation` on a blocking thread.
    pub(super) async fn run<R: Send + 'static>(
        self: &Arc<Self>,
        operation: impl FnOnce(&Self) -> Result<R, Error> + Send + 'static,
    ) -> Result<R, Error> {
        let files = self.clone();
        tokio::task::spawn_blocking(move || operation(&files)).await.map_err(io::Error::from)?
    }

    pub(super) fn create_container(&self, container: &Name) -> Result<(), Error> {
        self.create_dir(&container.file_name).map(drop)
    }

    /// Returns the container's creation time, or its modification time on a file system that has none.
    pub(super) fn container_created_at(&self, container: &Name) -> Result<u64, Error> {
        let metadata = File::from(self.open_container(container)?).metadata()?;
        let time = metadata.created().or_else(|_| metadata.modified())?;
        Ok(time.duration_since(std::time::UNIX_EPOCH).map_or(0, |age| age.as_secs()))
    }

    pub(super) fn delete_container(&self, container: &Name) -> Result<(), Error> {
        match self.clear(container) {
            Err(Error::NoSuchContainer(_)) => return Ok(()),
            result => result?,
        }
        let root = self.open_root()?;
        ignore(Errno::NOENT, fs::unlinkat(&root, &container.file_name, AtFlags::REMOVEDIR))?;
        Ok(fs::fsync(root)?)
    }

    pub(super) fn clear(&self, container: &Name) -> Result<(), Error> {
        let dir = self.open_container(container)?;
        for_each_object(&dir, |object| {
            Ok(ignore(Errno::NOENT, fs::unlinkat(&dir, object.file_name, AtFlags::empty()))?)
        })?;
        Ok(fs::fsync(dir)?)
    }

    pub(super) fn list(&self, container: &Name) -> Result<(Vec<String>, Charge), Error> {
        let mut names = Vec::new();
        let mut charge = Charge::new(&self.host);
        for_each_object(&self.open_container(container)?, |object| {
            charge.add_string(&object.name)?;
            names.push(object.name);
            Ok(())
        })?;
        names.sort_unstable();
        Ok((names, charge))
    }

    pub(super) fn open_object(&self, container: &Name, object: &Name) -> Result<(File, ObjectInfo), Error> {
        let missing = || Error::NoSuchObject(object.name.clone());
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match fs::openat(self.open_container(container)?, &object.file_name, flags, Mode::empty()) {
            Err(Errno::NOENT | Errno::LOOP) => return Err(missing()),
            result => File::from(result?),
        };

        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(missing());
        }
        Ok((file, ObjectInfo { size: metadata.len(), written_at: metadata.mtime().try_into().unwrap_or(0) }))
    }

    pub(super) fn delete_objects(&self, container: &Name, objects: Vec<String>) -> Result<(), Error> {
        let dir = self.open_container(container)?;
        for object in objects {
            ignore(Errno::NOENT, fs::unlinkat(&dir, Name::new(object)?.file_name, AtFlags::empty()))?;
        }
        Ok(fs::fsync(dir)?)
    }

    pub(super) fn copy_object(&self, from: &(Name, Name), to: &(Name, Name)) -> Result<(), Error> {
        let (source, info) = self.open_object(&from.0, &from.1)?;
        let mut upload = self.start_upload()?;
        let _reservation = upload.reserve(usize::try_from(info.size).unwrap_or(usize::MAX))?;
        io::copy(&mut io::Read::take(source, info.size), &mut upload.file)?;
        self.commit(upload, to)
    }

    pub(super) fn move_object(&self, from: &(Name, Name), to: &(Name, Name)) -> Result<(), Error> {
        self.open_object(&from.0, &from.1)?;
        let source = self.open_container(&from.0)?;
        let destination = self.open_container(&to.0)?;
        fs::renameat(&source, &from.1.file_name, &destination, &to.1.file_name)?;
        fs::fsync(destination)?;
        Ok(fs::fsync(source)?)
    }

    pub(super) fn start_upload(&self) -> Result<UploadFile, Error> {
        static NEXT: AtomicU64 = AtomicU64::new(0);

        let dir = self.create_dir(UPLOADS_DIR)?;
        self.stale_uploads_removed.call_once(|| {
            if let Err(error) = remove_stale_uploads(&dir) {
                self.host.log(&format!("failed to remove stale blobstore uploads: {error}"));
            }
        });

        let quota = self.host.disk_quota();
        let _reservation = quota.reserve_entry(&dir, Purpose::Data)?;
        loop {
            let name = format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let file = match fs::openat(&dir, &name, flags, Mode::from_raw_mode(0o644)) {
                Err(Errno::EXIST) => continue,
                result => File::from(result?),
            };

            // Until the file is locked, another replica may take it for stale and remove it.
            match fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK) => continue,
                result => result?,
            }
            if file.metadata()?.nlink() > 0 {
                return Ok(UploadFile { dir, name: Some(name), file, quota: quota.clone() });
            }
        }
    }

    pub(super) fn commit(&self, mut upload: UploadFile, (container, object): &(Name, Name)) -> Result<(), Error> {
        upload.file.sync_all()?;
        let dir = self.open_container(container)?;
        if let Some(name) = &upload.name {
            fs::renameat(&upload.dir, name, &dir, &object.file_name)?;
        }
        upload.name = None;
        Ok(fs::fsync(dir)?)
    }

    fn open_root(&self) -> Result<OwnedFd, Error> {
        Ok(open_dir(&self.dir.open(&*self.host)?, ".")?)
    }

    fn open_container(&self, container: &Name) -> Result<OwnedFd, Error> {
        match open_dir(&self.dir.open(&*self.host)?, &container.file_name) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Err(Error::NoSuchContainer(container.name.clone())),
            result => Ok(result?),
        }
    }

    fn create_dir(&self, name: &str) -> Result<OwnedFd, Error> {
        let root = self.open_root()?;
        if let Ok(dir) = open_dir(&root, name) {
            return Ok(dir);
        }

        let _reservation = self.host.disk_quota().reserve_entry(&root, Purpose::Data)?;
        match fs::mkdirat(&root, name, Mode::from_raw_mode(0o755)) {
            Ok(()) => fs::fsync(&root)?,
            result => ignore(Errno::EXIST, result)?,
        }
        Ok(open_dir(&root, name)?)
    }
}

/// An object's content before it is committed. The file is removed on drop.
pub(super) struct UploadFile {
    dir: OwnedFd,
    /// `None` once the file is renamed.
    name: Option<String>,
    file: File,
    quota: Arc<DiskQuota>,
}

impl UploadFile {
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let _reservation = self.reserve(bytes.len())?;
        self.file.write_all(bytes)
    }

    fn reserve(&self, length: usize) -> io::Result<Reservation> {
        self.quota.reserve_write(&self.file, Position::End, length, Purpose::Data)
    }
}

impl Drop for UploadFile {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            // If this fails, the next container removes the file as stale.
            let _ = fs::unlinkat(&self.dir, name, AtFlags::empty());
        }
    }
}

/// Removes the uploads that a crash left behind, which are the unlocked ones.
fn remove_stale_uploads(dir: &OwnedFd) -> Result<(), Error> {
    for_each_file(dir, |name| {
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if let Ok(file) = fs::openat(dir, &name, flags, Mode::empty())
            && fs::flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok()
        {
            ignore(Errno::NOENT, fs::unlinkat(dir, &name, AtFlags::empty()))?;
        }
        Ok(())
    })
}

fn for_each_object(dir: &OwnedFd, mut visit: impl FnMut(Name) -> Result<(), Error>) -> Result<(), Error> {
    for_each_file(dir, |name| name.to_str().ok().and_then(Name::from_file_name).map_or(Ok(()), &mut visit))
}

/// Visits the regular files in `dir`.
fn for_each_file(dir: &OwnedFd, mut visit: impl FnMut(CString) -> Result<(), Error>) -> Result<(), Error> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let is_file = match entry.file_type() {
            FileType::Unknown => fs::statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile),
            file_type => file_type == FileType::RegularFile,
        };
        if is_file {
            visit(entry.file_name().to_owned())?;
        }
    }
    Ok(())
}

fn open_dir(parent: &OwnedFd, name: &str) -> rustix::io::Result<OwnedFd> {
    fs::openat(parent, name, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

fn ignore(expected: Errno, result: rustix::io::Result<()>) -> rustix::io::Result<()> {
    result.or_else(|errno| if errno == expected { Ok(()) } else { Err(errno) })
}
