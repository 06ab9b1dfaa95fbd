//! Reading and writing that the protocols share.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    sync::Notify,
    time::timeout,
};

use super::{BrokerError, MESSAGE_BYTES_MAX};
use crate::database::Stream;

/// The limit on anything but a payload.
pub(super) const HEADER_BYTES_MAX: usize = 64 << 10;
/// Only a peer that does not read lets this much accumulate, since one message is published at a time. Further packets are dropped,
/// and the blocked write times out.
const OUTBOX_BYTES_MAX: usize = MESSAGE_BYTES_MAX + (256 << 10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Socket = BufReader<Box<dyn Stream>>;

/// The packets that await writing. A subscription must send acknowledgements and pings while its reader waits for the inbox.
#[derive(Clone, Default)]
pub(super) struct Outbox(Arc<(Mutex<Vec<u8>>, Notify)>);

impl Outbox {
    pub fn send(&self, packet: impl AsRef<[u8]>) {
        let (buffer, is_filled) = &*self.0;
        let mut buffer = buffer.lock();
        if buffer.len() < OUTBOX_BYTES_MAX {
            buffer.extend(packet.as_ref());
            is_filled.notify_one();
        }
    }

    /// Removes all packets.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.0.0.lock())
    }

    /// Writes packets in batches until that fails.
    pub async fn write_to(&self, mut writer: impl AsyncWrite + Unpin) -> BrokerError {
        let (_, is_filled) = &*self.0;
        loop {
            is_filled.notified().await;
            let batch = self.take();
            if let Err(error) = write(&mut writer, &batch).await {
                return error;
            }
        }
    }
}

pub(super) async fn write(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), BrokerError> {
    let write = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    Ok(timeout(WRITE_TIMEOUT, write).await??)
}

/// Reads a line, without its CRLF.
pub(super) async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> Result<String, BrokerError> {
    let mut line = Vec::new();
    if reader.take(HEADER_BYTES_MAX as u64).read_until(b'\n', &mut line).await? == 0 {
        return Err(BrokerError::Closed);
    }
    Ok(String::from_utf8_lossy(line.strip_suffix(b"\r\n").ok_or(BrokerError::Protocol)?).into_owned())
}

pub(super) async fn read_header(reader: &mut (impl AsyncRead + Unpin), bytes: usize) -> Result<Vec<u8>, BrokerError> {
    if bytes > HEADER_BYTES_MAX {
        return Err(BrokerError::Protocol);
    }
    let mut header = vec![0; bytes];
    reader.read_exact(&mut header).await?;
    Ok(header)
}

/// Like [`read_header`] for the metadata that a publisher chose. Too much of it is skipped, so that it cannot fail the connection.
pub(super) async fn read_metadata(reader: &mut (impl AsyncRead + Unpin), bytes: usize) -> Result<Vec<u8>, BrokerError> {
    if bytes > HEADER_BYTES_MAX {
        skip(reader, bytes).await.map(|()| Vec::new())
    } else {
        read_header(reader, bytes).await
    }
}

pub(super) async fn skip(reader: &mut (impl AsyncRead + Unpin), bytes: usize) -> Result<(), BrokerError> {
    let skipped = io::copy(&mut reader.take(bytes as u64), &mut io::sink()).await?;
    if skipped == bytes as u64 { Ok(()) } else { Err(BrokerError::Closed) }
}

pub(super) fn is_idle(socket: &mut Socket) -> bool {
    socket.fill_buf().now_or_never().is_none()
}
