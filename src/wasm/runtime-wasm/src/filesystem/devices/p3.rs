//! The streams of a device in WASI 0.3. A transfer of zero bytes waits for readiness.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use tokio::sync::oneshot;
use wasmtime::{
    StoreContextMut,
    component::{Destination, FutureReader, Source, StreamConsumer, StreamProducer, StreamReader, StreamResult},
};
use wasmtime_wasi::p3::bindings::filesystem::types::ErrorCode;

use super::file::{DeviceFile, Direction, TRANSFER_BYTES_MAX};
use crate::instance::InstanceState;

type Store<'a> = StoreContextMut<'a, InstanceState>;
type Outcome = Result<(), ErrorCode>;

/// `descriptor.read-via-stream`.
pub(crate) fn read_stream(
    mut store: Store<'_>,
    device: Arc<DeviceFile>,
) -> wasmtime::Result<(StreamReader<u8>, FutureReader<Outcome>)> {
    let (sender, receiver) = oneshot::channel();
    let stream =
        StreamReader::new(&mut store, DeviceProducer { device, read: None, result: Completion(Some(sender)) })?;
    Ok((stream, FutureReader::new(&mut store, receiver)?))
}

/// `descriptor.write-via-stream` and `descriptor.append-via-stream`.
pub(crate) fn write_stream(
    mut store: Store<'_>,
    device: Arc<DeviceFile>,
    data: StreamReader<u8>,
) -> wasmtime::Result<FutureReader<Outcome>> {
    let (sender, receiver) = oneshot::channel();
    data.pipe(&mut store, DeviceConsumer { device, write: None, result: Completion(Some(sender)) })?;
    FutureReader::new(&mut store, receiver)
}

/// Resolves a stream's future. Dropping it reports success.
pub(crate) struct Completion(pub Option<oneshot::Sender<Outcome>>);

impl Completion {
    pub fn finish(&mut self, outcome: Outcome) -> StreamResult {
        if let Some(sender) = self.0.take() {
            // The guest may have dropped the future.
            let _ = sender.send(outcome);
        }
        StreamResult::Dropped
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        self.finish(Ok(()));
    }
}

struct DeviceProducer {
    device: Arc<DeviceFile>,
    /// It yields `None` if it only waits for readiness.
    read: Option<BoxFuture<'static, io::Result<Option<Bytes>>>>,
    result: Completion,
}

impl StreamProducer<InstanceState> for DeviceProducer {
    type Item = u8;
    type Buffer = Bytes;

    fn poll_produce<'a>(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut store: Store<'a>,
        mut destination: Destination<'a, u8, Bytes>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let this = self.get_mut();
        let capacity = destination.remaining(&mut store)?.unwrap_or(TRANSFER_BYTES_MAX);
        let read = this.read.get_or_insert_with(|| {
            let device = this.device.clone();
            Box::pin(async move {
                if capacity > 0 {
                    return device.read(capacity).await.map(Some);
                }
                device.ready(Direction::Read).await;
                Ok(None)
            })
        });

        let result = match read.poll_unpin(context) {
            Poll::Pending if finish && this.device.is_cancel_safe() => StreamResult::Cancelled,
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Ok(None)) => StreamResult::Completed,
            Poll::Ready(Ok(Some(bytes))) if bytes.is_empty() => this.result.finish(Ok(())),
            Poll::Ready(Ok(Some(bytes))) => {
                destination.set_buffer(bytes);
                StreamResult::Completed
            }
            Poll::Ready(Err(error)) => this.result.finish(Err(error.into())),
        };
        this.read = None;
        Poll::Ready(Ok(result))
    }
}

struct DeviceConsumer {
    device: Arc<DeviceFile>,
    write: Option<BoxFuture<'static, io::Result<usize>>>,
    result: Completion,
}

impl StreamConsumer<InstanceState> for DeviceConsumer {
    type Item = u8;

    fn poll_consume(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        store: Store<'_>,
        source: Source<'_, u8>,
        finish: bool,
    ) -> Poll<wasmtime::Result<StreamResult>> {
        let this = self.get_mut();
        let mut source = source.as_direct(store);
        let remaining = source.remaining()?;
        let write = this.write.get_or_insert_with(|| {
            let bytes = Bytes::copy_from_slice(&remaining[..remaining.len().min(TRANSFER_BYTES_MAX)]);
            let device = this.device.clone();
            Box::pin(async move {
                if !bytes.is_empty() {
                    return device.write(bytes).await;
                }
                device.ready(Direction::Write).await;
                Ok(0)
            })
        });

        let result = match write.poll_unpin(context) {
            Poll::Pending if finish && this.device.is_cancel_safe() => StreamResult::Cancelled,
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Ok(written)) => {
                source.mark_read(written);
                StreamResult::Completed
            }
            Poll::Ready(Err(error)) => this.result.finish(Err(error.into())),
        };
        this.write = None;
        Poll::Ready(Ok(result))
    }
}
