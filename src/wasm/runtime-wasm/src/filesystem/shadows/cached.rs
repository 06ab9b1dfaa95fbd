//! Opens and reads files from the kernel's caches, which is much cheaper than moving each call to a blocking thread.
//!
//! Nothing here waits for a disk. A function returns `None` if it would have to, or if the kernel lacks the flag that prevents it.
//! A file server is contacted even for a cached file, so these are only for containers without remote volumes.

use std::{
    fs::File,
    io::{self, IoSliceMut},
    os::unix::fs::FileExt,
    sync::Arc,
};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use rustix::{
    fs::{Mode, OFlags, ResolveFlags, openat2},
    io::{Errno, ReadWriteFlags, preadv2},
};
use wasmtime_wasi::{
    p2::{InputStream, Pollable, StreamError, StreamResult},
    runtime::{AbortOnDropJoinHandle, spawn_blocking},
};

use crate::filesystem::devices::lookup::GuestPath;

/// The size of one read, as in wasmtime.
const READ_BYTES_MAX: usize = 64 << 10;

/// Opens `path` for its metadata only. The only error is that it does not exist.
pub(super) fn resolve(path: &GuestPath<'_>) -> Option<io::Result<File>> {
    open_with(path, OFlags::PATH)
}

/// Opens a regular file for reading. The only error is that it does not exist.
pub(super) fn open(path: &GuestPath<'_>) -> Option<io::Result<File>> {
    // Opening a device has side effects.
    match resolve(path)? {
        Ok(node) if !node.metadata().ok()?.is_file() => None,
        // It may have been replaced with a FIFO meanwhile.
        Ok(_) => open_with(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY),
        Err(error) => Some(Err(error)),
    }
}

fn open_with(path: &GuestPath<'_>, mut flags: OFlags) -> Option<io::Result<File>> {
    flags.set(OFlags::NOFOLLOW, !path.follows_symlink);
    // Another filesystem below the directory may be a remote one.
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV | ResolveFlags::CACHED;
    match openat2(&path.dir, path.path, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
        Ok(file) => Some(Ok(file.into())),
        Err(Errno::NOENT) => Some(Err(Errno::NOENT.into())),
        Err(_) => None,
    }
}

/// Returns no bytes only at the end of the file.
fn read(file: &File, position: u64, size: usize) -> Option<Bytes> {
    // Linux 5.9 and 5.10 also return no bytes for a miss. A pseudo file has no length.
    let length = file.metadata().ok().filter(|metadata| metadata.is_file() && metadata.len() > 0)?.len();
    let left = usize::try_from(length.saturating_sub(position)).unwrap_or(usize::MAX);
    let mut buffer = BytesMut::zeroed(size.min(left.max(1)));

    let count = preadv2(file, &mut [IoSliceMut::new(&mut buffer)], position, ReadWriteFlags::NOWAIT).ok()?;
    buffer.truncate(count);
    (count > 0 || left == 0).then(|| buffer.freeze())
}

fn read_blocking(file: &File, position: u64, size: usize) -> io::Result<Bytes> {
    let mut buffer = BytesMut::zeroed(size);
    let count = file.read_at(&mut buffer, position)?;
    buffer.truncate(count);
    Ok(buffer.freeze())
}

/// An input stream that moves to a blocking thread only for the bytes that are not cached.
pub(super) struct FileInput {
    file: Arc<File>,
    position: u64,
    state: State,
}

enum State {
    Idle,
    Reading(AbortOnDropJoinHandle<io::Result<Bytes>>),
    Read(io::Result<Bytes>),
    Closed,
}

impl FileInput {
    pub fn new(file: Arc<File>, position: u64) -> Self {
        Self { file, position, state: State::Idle }
    }

    fn start_read(&self, size: usize) -> State {
        let position = self.position;
        if let Some(bytes) = read(&self.file, position, size) {
            return State::Read(Ok(bytes));
        }

        let file = self.file.clone();
        State::Reading(spawn_blocking(move || read_blocking(&file, position, size)))
    }
}

#[async_trait]
impl Pollable for FileInput {
    async fn ready(&mut self) {
        if let State::Idle = self.state {
            self.state = self.start_read(READ_BYTES_MAX);
        }
        if let State::Reading(task) = &mut self.state {
            self.state = State::Read(task.await);
        }
    }
}

#[async_trait]
impl InputStream for FileInput {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        if matches!(self.state, State::Idle) && size > 0 {
            self.state = self.start_read(size.min(READ_BYTES_MAX));
        }

        match std::mem::replace(&mut self.state, State::Closed) {
            State::Read(Ok(mut bytes)) if !bytes.is_empty() => {
                let chunk = bytes.split_to(size.min(bytes.len()));
                self.position += chunk.len() as u64;
                self.state = if bytes.is_empty() { State::Idle } else { State::Read(Ok(bytes)) };
                Ok(chunk)
            }
            State::Read(Ok(_)) | State::Closed => Err(StreamError::Closed),
            State::Read(Err(error)) => Err(StreamError::LastOperationFailed(error.into())),
            waiting @ (State::Idle | State::Reading(_)) => {
                self.state = waiting;
                Ok(Bytes::new())
            }
        }
    }

    /// Unlike the default, this reads no further ahead than `size`, so that a later write to the file is seen.
    async fn blocking_read(&mut self, size: usize) -> StreamResult<Bytes> {
        let bytes = self.read(size)?;
        if !matches!(self.state, State::Reading(_)) {
            return Ok(bytes);
        }

        self.ready().await;
        self.read(size)
    }

    /// Waits for a running read, so that a guest cannot pile up blocking tasks by dropping streams.
    async fn cancel(&mut self) {
        if let State::Reading(task) = std::mem::replace(&mut self.state, State::Closed) {
            task.cancel().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use rustix::fs::{Advice, CWD, FileType, fadvise, mknodat};

    use super::*;

    #[tokio::test]
    async fn stream_has_the_same_bytes_whether_or_not_they_are_cached() {
        let content: Vec<u8> = (0..300_000_u32).map(|index| (index % 251) as u8).collect();
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.write_all_at(&content, 0).unwrap();
        file.sync_all().unwrap();

        for (size, is_evicted) in [(1 << 20, false), (1000, false), (1 << 20, true), (1000, true)] {
            if is_evicted {
                fadvise(&file, 0, None, Advice::DontNeed).unwrap();
            }

            let mut stream = FileInput::new(file.clone(), 7);
            let mut read = Vec::new();
            while let Ok(bytes) = stream.blocking_read(size).await {
                assert!((1..=size).contains(&bytes.len()));
                read.extend(bytes);
            }
            assert!(read == content[7..], "size {size}, evicted: {is_evicted}");
        }
    }

    #[test]
    fn only_regular_files_beneath_the_directory_are_opened() {
        let outside = tempfile::tempdir().unwrap();
        let dir = outside.path().join("dir");
        fs::create_dir(&dir).unwrap();
        fs::write(outside.path().join("secret"), "").unwrap();
        fs::write(dir.join("file"), "").unwrap();
        symlink("../secret", dir.join("escape")).unwrap();
        symlink("file", dir.join("link")).unwrap();
        mknodat(CWD, dir.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();

        let dir = Arc::new(File::open(dir).unwrap());
        let open = |path, follows_symlink| open(&GuestPath { dir: dir.clone(), path, follows_symlink });
        for path in ["../secret", "escape", "/etc/passwd", "fifo", "."] {
            assert!(open(path, true).is_none(), "{path}");
        }
        assert!(open("link", false).is_none());
        assert!(open("file", false).is_none_or(|file| file.is_ok()));
    }
}
