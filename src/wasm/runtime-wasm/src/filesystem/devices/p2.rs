//! The streams of a device in WASI 0.2.
//!
//! An error does not close them. wasi-libc would report a closed input stream as the end of the file, at every later read.

use std::{io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use wasmtime_wasi::{
    p2::{InputStream, OutputStream, Pollable, StreamError, StreamResult},
    runtime::{AbortOnDropJoinHandle, spawn},
};

use super::file::{DeviceFile, Direction, TRANSFER_BYTES_MAX};

/// `descriptor.read`. A device has no offset.
pub(crate) async fn read(device: Arc<DeviceFile>, max_bytes: u64) -> io::Result<(Vec<u8>, bool)> {
    if max_bytes == 0 {
        return Ok((Vec::new(), false));
    }
    let bytes = device.read(max_bytes.try_into().unwrap_or(usize::MAX)).await?;
    let is_end = bytes.is_empty();
    Ok((bytes.into(), is_end))
}

/// `descriptor.write`.
pub(crate) async fn write(device: Arc<DeviceFile>, bytes: Vec<u8>) -> io::Result<u64> {
    let length = bytes.len() as u64;
    device.write_all(bytes.into()).await?;
    Ok(length)
}

pub(crate) struct DeviceInput {
    device: Arc<DeviceFile>,
    state: ReadState,
}

enum ReadState {
    /// Nothing is read ahead, so that data stays in the device for its next reader.
    Idle,
    Reading(BoxFuture<'static, io::Result<Bytes>>),
    /// The guest has not received this result yet.
    Finished(io::Result<Bytes>),
}

impl DeviceInput {
    pub fn new(device: Arc<DeviceFile>) -> Self {
        Self { device, state: ReadState::Idle }
    }

    fn start(&mut self, size: usize) {
        if size > 0 && matches!(self.state, ReadState::Idle) {
            self.state = ReadState::Reading(self.device.clone().read(size).boxed());
        }
    }
}

#[async_trait]
impl Pollable for DeviceInput {
    async fn ready(&mut self) {
        match &mut self.state {
            ReadState::Idle => self.device.ready(Direction::Read).await,
            ReadState::Reading(read) => self.state = ReadState::Finished(read.await),
            ReadState::Finished(_) => {}
        }
    }
}

#[async_trait]
impl InputStream for DeviceInput {
    fn read(&mut self, size: usize) -> StreamResult<Bytes> {
        self.start(size);
        let result = match std::mem::replace(&mut self.state, ReadState::Idle) {
            ReadState::Idle => return Ok(Bytes::new()),
            ReadState::Finished(result) => result,
            ReadState::Reading(mut read) => {
                let Some(result) = (&mut read).now_or_never() else {
                    self.state = ReadState::Reading(read);
                    return Ok(Bytes::new());
                };
                result
            }
        };

        let mut bytes = result.map_err(stream_error)?;
        if bytes.is_empty() {
            return Err(StreamError::Closed);
        }
        // The read may have started with a larger size.
        if bytes.len() > size {
            self.state = ReadState::Finished(Ok(bytes.split_off(size)));
        }
        Ok(bytes)
    }

    async fn blocking_read(&mut self, size: usize) -> StreamResult<Bytes> {
        self.start(size);
        self.ready().await;
        self.read(size)
    }
}

pub(crate) struct DeviceOutput {
    device: Arc<DeviceFile>,
    state: WriteState,
}

enum WriteState {
    Idle,
    /// A task, because the write must continue while the guest waits for something else, such as the reply.
    Writing(AbortOnDropJoinHandle<io::Result<()>>),
    /// The guest has not received this error yet.
    Failed(io::Error),
}

impl DeviceOutput {
    pub fn new(device: Arc<DeviceFile>) -> Self {
        Self { device, state: WriteState::Idle }
    }
}

#[async_trait]
impl Pollable for DeviceOutput {
    async fn ready(&mut self) {
        if let WriteState::Writing(task) = &mut self.state {
            self.state = task.await.map_or_else(WriteState::Failed, |()| WriteState::Idle);
        }
    }
}

#[async_trait]
impl OutputStream for DeviceOutput {
    fn check_write(&mut self) -> StreamResult<usize> {
        if self.ready().now_or_never().is_none() {
            return Ok(0);
        }
        match std::mem::replace(&mut self.state, WriteState::Idle) {
            WriteState::Failed(error) => Err(stream_error(error)),
            WriteState::Idle | WriteState::Writing(_) => Ok(TRANSFER_BYTES_MAX),
        }
    }

    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        if !matches!(self.state, WriteState::Idle) || bytes.len() > TRANSFER_BYTES_MAX {
            return Err(StreamError::trap("check-write permitted no write of this size"));
        }

        let mut write = self.device.clone().write_all(bytes).boxed();
        if let Some(result) = (&mut write).now_or_never() {
            return result.map_err(stream_error);
        }
        self.state = WriteState::Writing(spawn(write));
        Ok(())
    }

    /// Nothing is buffered beyond the write in flight, during which `check_write` returns 0.
    fn flush(&mut self) -> StreamResult<()> {
        self.check_write().map(drop)
    }
}

fn stream_error(error: io::Error) -> StreamError {
    StreamError::LastOperationFailed(error.into())
}
