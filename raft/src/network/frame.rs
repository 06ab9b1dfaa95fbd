//! The framing of peer connections.
//!
//! ```text
//! length of the rest, u32 │ kind u8 │ request ID u64 │ body
//! ```

use std::io;

use bytes::{BufMut, Bytes};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    task::yield_now,
};

/// Maximum frame size. Append batches and snapshot chunks are far smaller, but the response to a transaction with large
/// reads can be big.
pub(super) const MAX_FRAME_BYTES: usize = 64 << 20;
/// Maximum frame size during the handshake.
pub(super) const MAX_HANDSHAKE_BYTES: usize = 16 << 10;

const HEADER: usize = 9;
/// Maximum buffer allocated before any of a frame's body has arrived.
const INITIAL_BUFFER: usize = 64 << 10;

/// One message on a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: u8,
    /// The request or stream that the frame belongs to. Handshake frames carry the protocol version here.
    pub(super) request_id: u64,
    pub(super) body: Bytes,
}

impl Frame {
    pub(super) fn new(kind: u8, request_id: u64, body: impl Into<Bytes>) -> Self {
        Self { kind, request_id, body: body.into() }
    }
}

/// An error reading a frame.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error("invalid frame length {length}: must be {HEADER} to {limit} bytes")]
    Length { length: usize, limit: usize },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reads the next frame, or returns `None` on EOF between frames. Memory use grows with the bytes received, not with
/// the announced length.
pub(super) async fn read(from: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Option<Frame>, FrameError> {
    let mut header = [0; 4];
    if from.read(&mut header[..1]).await? == 0 {
        return Ok(None);
    }

    from.read_exact(&mut header[1..]).await?;
    let length = u32::from_be_bytes(header) as usize;
    if length < HEADER || length > limit {
        return Err(FrameError::Length { length, limit });
    }

    let kind = from.read_u8().await?;
    let request_id = from.read_u64().await?;
    let length = length - HEADER;
    let mut body = vec![0; length.min(INITIAL_BUFFER)];
    from.read_exact(&mut body).await?;
    while body.len() < length {
        let have = body.len();
        body.resize(length.min(have * 2), 0);
        from.read_exact(&mut body[have..]).await?;
    }
    Ok(Some(Frame { kind, request_id, body: body.into() }))
}

/// Writes a frame. The caller must flush a buffered writer.
pub(super) async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let length = u32::try_from(HEADER + frame.body.len()).map_err(io::Error::other)?;
    let mut header = Vec::with_capacity(4 + HEADER);
    header.put_u32(length);
    header.put_u8(frame.kind);
    header.put_u64(frame.request_id);
    to.write_all(&header).await?;
    to.write_all(&frame.body).await
}

/// Returns another queued frame to send in the same flush. Yields once per flush, so that tasks that are about to queue
/// a frame can do so.
pub(super) async fn next_in_flush(queued: &mut mpsc::Receiver<Frame>, yielded: &mut bool) -> Option<Frame> {
    if let Ok(next) = queued.try_recv() {
        return Some(next);
    }
    if std::mem::replace(yielded, true) {
        return None;
    }
    yield_now().await;
    queued.try_recv().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    proptest! {
        #[test]
        fn frames_round_trip_and_truncated_frames_fail(
            frames in proptest::collection::vec((any::<u8>(), any::<u64>(), any::<Vec<u8>>()), 1..4), cut: prop::sample::Index,
        ) {
            let frames: Vec<_> = frames.into_iter().map(|(kind, request_id, body)| Frame::new(kind, request_id, body)).collect();
            let mut bytes = Vec::new();
            run(async { for frame in &frames { write(&mut bytes, frame).await.unwrap() } });
            let mut whole = &bytes[..];
            for frame in &frames {
                prop_assert_eq!(&run(read(&mut whole, MAX_FRAME_BYTES)).unwrap().unwrap(), frame);
            }
            prop_assert!(run(read(&mut whole, MAX_FRAME_BYTES)).unwrap().is_none());

            let mut short = &bytes[..cut.index(bytes.len())];
            let mut frames_read = 0;
            while let Ok(Some(_)) = run(read(&mut short, MAX_FRAME_BYTES)) {
                frames_read += 1;
            }
            prop_assert!(frames_read < frames.len());
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic_or_large_allocation(bytes: Vec<u8>) {
            let mut from = &bytes[..];
            while let Ok(Some(frame)) = run(read(&mut from, MAX_FRAME_BYTES)) {
                prop_assert!(frame.body.len() <= bytes.len());
            }
        }
    }
}
