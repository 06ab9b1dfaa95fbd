//! An open device. A read or write that waits holds no thread, and dropping its future cancels it.

use std::{fs::File, io, os::fd::OwnedFd, sync::Arc, time::Duration};

use bytes::Bytes;
use fs_utils::confined_dir::proc_fd_path;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    io::{Errno, retry_on_intr},
    termios::isatty,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    runtime::Handle,
};
use wasmtime_wasi::{
    FsPerms, OpenMode,
    filesystem::{self, Descriptor},
    runtime::spawn_blocking,
};

use super::{Device, serial};
use crate::{Supervisor, fairness::Permit};

/// The size limit of one read or write. It fits the record of any common device.
pub(super) const TRANSFER_BYTES_MAX: usize = 64 << 10;
/// The pause after a device has reported readiness and then `EAGAIN`. For some, such as `/dev/hwrng`, there is no event to wait for.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The flags of a guest's `open` that matter for a device.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each version of WASI has its own types for these flags")]
pub(crate) struct OpenRequest {
    pub read: bool,
    pub write: bool,
    pub directory: bool,
    pub create_new: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

pub(crate) struct DeviceFile {
    file: Arc<File>,
    /// `None` if the driver does not support polling.
    events: Option<AsyncFd<Arc<File>>>,
    is_terminal: bool,
    /// Declared last, so that it has the last reference to the file.
    _closer: Closer,
}

/// Closes a terminal on a blocking thread: the kernel waits up to 30 s for its output to drain, even with `O_NONBLOCK`.
struct Closer {
    terminal: Option<Arc<File>>,
    permit: Option<Permit>,
}

impl Drop for Closer {
    fn drop(&mut self) {
        if let (Some(terminal), Ok(runtime)) = (self.terminal.take(), Handle::try_current()) {
            let permit = self.permit.take();
            runtime.spawn_blocking(move || {
                drop(terminal);
                drop(permit);
            });
        }
    }
}

impl Device {
    /// Opens the device, and returns it with its stand-in for wasmtime's table. `permit` covers the former.
    pub(in crate::filesystem) async fn open(
        self,
        supervisor: Arc<dyn Supervisor>,
        request: OpenRequest,
        permit: Permit,
    ) -> io::Result<(Descriptor, Arc<DeviceFile>)> {
        let (access, mode) = match request {
            OpenRequest { directory: true, .. } => return Err(Errno::NOTDIR.into()),
            OpenRequest { create_new: true, .. } => return Err(Errno::EXIST.into()),
            OpenRequest { write: false, .. } => (OFlags::RDONLY, OpenMode::READ),
            OpenRequest { read: false, .. } => (OFlags::WRONLY, OpenMode::WRITE),
            OpenRequest { .. } => (OFlags::RDWR, OpenMode::all()),
        };
        if (mode.contains(OpenMode::READ) && !self.is_readable) || (request.write && !self.is_writable) {
            return Err(Errno::PERM.into());
        }

        // A driver may wait for its hardware here.
        spawn_blocking(move || {
            let file = OwnedFd::from(supervisor.open_device(&self.host, access)?);
            let handle =
                File::from(rustix::fs::open(proc_fd_path(&file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
            let device = DeviceFile::new(file.into(), permit)?;
            if device.is_terminal {
                serial::configure(&device.file, self.line)?;
            }
            Ok((Descriptor::File(filesystem::File::new(handle, FsPerms::ReadOnly, mode, false)), Arc::new(device)))
        })
        .await
    }
}

impl DeviceFile {
    fn new(file: File, permit: Permit) -> io::Result<Self> {
        let file = Arc::new(file);
        // SAFETY: the `Arc` keeps the file open until the registration is dropped, and nothing can replace it.
        let events = match unsafe { AsyncFd::register(file.clone()) }.map_err(io::Error::from) {
            Ok(events) => Some(events),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => None,
            Err(error) => return Err(error),
        };
        let is_terminal = isatty(&file);
        let closer = Closer { terminal: is_terminal.then(|| file.clone()), permit: Some(permit) };
        Ok(Self { file, events, is_terminal, _closer: closer })
    }

    /// Waits for data, and returns up to `max_bytes`, which must not be 0. An empty result is the end of the file.
    pub(super) async fn read(self: Arc<Self>, max_bytes: usize) -> io::Result<Bytes> {
        self.retry(Direction::Read, || self.try_read(max_bytes)).await
    }

    /// Waits until the device accepts some of `bytes`, and returns their number.
    pub(super) async fn write(self: Arc<Self>, bytes: Bytes) -> io::Result<usize> {
        self.retry(Direction::Write, || self.try_write(bytes.clone())).await
    }

    pub(super) async fn write_all(self: Arc<Self>, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = self.clone().write(bytes.clone()).await?;
            bytes = bytes.slice(written.min(bytes.len())..);
        }
        Ok(())
    }

    /// Like [`Self::read`], but fails with `EAGAIN` instead of waiting.
    pub(super) async fn try_read(&self, max_bytes: usize) -> io::Result<Bytes> {
        let read = move |file: &File| {
            let mut buffer = vec![0; max_bytes.min(TRANSFER_BYTES_MAX)];
            let length = retry_on_intr(|| rustix::io::read(file, &mut buffer[..]))?;
            buffer.truncate(length);
            Ok(Bytes::from(buffer))
        };

        match self.run(read).await {
            // After a hang-up, the kernel reports the end of the file forever.
            Ok(bytes) if bytes.is_empty() && self.is_hung_up() => Err(Errno::IO.into()),
            // A terminal has no end. Another process has set `VMIN` to 0.
            Ok(bytes) if bytes.is_empty() && self.is_terminal => Err(Errno::AGAIN.into()),
            result => result,
        }
    }

    /// Like [`Self::write`], but fails with `EAGAIN` instead of waiting.
    pub(super) async fn try_write(&self, bytes: Bytes) -> io::Result<usize> {
        self.run(move |file| match retry_on_intr(|| rustix::io::write(file, &bytes))? {
            0 if !bytes.is_empty() => Err(Errno::IO),
            written => Ok(written),
        })
        .await
    }

    /// Waits until a transfer would make progress or fail.
    pub(super) async fn ready(&self, direction: Direction) {
        let Some(events) = &self.events else { return };
        let interest = match direction {
            Direction::Read => Interest::READABLE | Interest::ERROR,
            Direction::Write => Interest::WRITABLE | Interest::ERROR,
        };

        // tokio's readiness only wakes this up. It lags behind the device's, in both directions.
        while !self.is_ready(direction) {
            match events.ready(interest).await {
                // tokio never clears a closed state, so waiting again would spin.
                Ok(mut guard) if !guard.ready().is_read_closed() && !guard.ready().is_write_closed() => {
                    guard.clear_ready();
                }
                _ => return,
            }
        }
    }

    pub(super) fn is_ready(&self, direction: Direction) -> bool {
        let flags = match direction {
            Direction::Read => PollFlags::IN,
            Direction::Write => PollFlags::OUT,
        };
        !self.poll(flags).is_empty()
    }

    pub(super) fn is_hung_up(&self) -> bool {
        !self.poll(PollFlags::empty()).is_empty()
    }

    /// Whether a transfer whose future is dropped has had no effect.
    pub(super) fn is_cancel_safe(&self) -> bool {
        self.events.is_some()
    }

    /// Returns which of `flags`, `POLLHUP` and `POLLERR` apply now.
    fn poll(&self, flags: PollFlags) -> PollFlags {
        let mut file = [PollFd::new(&self.file, flags)];
        match retry_on_intr(|| poll(&mut file, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))) {
            Ok(_) => file[0].revents(),
            Err(_) => PollFlags::ERR,
        }
    }

    /// Makes one syscall. A driver without polling, such as that of I²C, usually ignores `O_NONBLOCK` and gets a blocking thread.
    async fn run<T: Send + 'static>(
        &self,
        syscall: impl FnOnce(&File) -> rustix::io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let result = if self.events.is_some() {
            syscall(&self.file)
        } else {
            let file = self.file.clone();
            spawn_blocking(move || syscall(&file)).await
        };

        match result {
            Err(Errno::AGAIN) if self.is_hung_up() => Err(Errno::IO.into()),
            result => Ok(result?),
        }
    }

    async fn retry<T, F: Future<Output = io::Result<T>>>(
        &self,
        direction: Direction,
        attempt: impl Fn() -> F,
    ) -> io::Result<T> {
        let mut was_ready = false;
        loop {
            match attempt().await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }

            if was_ready {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            self.ready(direction).await;
            was_ready = true;
        }
    }
}
