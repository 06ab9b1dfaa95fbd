//! Writes to an HTTP/1 connection that has left hyper.

use std::{future::poll_fn, io, mem::MaybeUninit, pin::Pin, task::Poll, time::Duration};

use bytes::{Buf, Bytes};
use http::{HeaderMap, StatusCode};
use tokio::{
    io::{AsyncRead, AsyncWriteExt, ReadBuf},
    time::timeout,
};

use super::outbox::{End, Outbox};
use crate::network::local_calls::SocketIo;

/// A client that takes no output for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the end of a connection waits for the client.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const READ_BYTES: usize = 16 << 10;

pub(super) fn encode_head(status: StatusCode, headers: &HeaderMap) -> Bytes {
    let reason = status.canonical_reason().unwrap_or_default();
    let mut head = format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).into_bytes();
    for (name, value) in headers {
        head.extend([name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].into_iter().flatten());
    }
    head.extend(b"\r\n");
    head.into()
}

/// Writes `head`, and then the outbox until it ends.
pub(super) async fn write_outbox(socket: &mut SocketIo, head: Bytes, outbox: &Outbox) -> io::Result<End> {
    let mut next = Ok(head);
    loop {
        match next {
            Ok(bytes) => write(socket, bytes).await.inspect_err(|error| {
                outbox.close(if error.kind() == io::ErrorKind::TimedOut { End::Interrupted } else { End::Disconnect });
            })?,
            Err(end) => return Ok(end),
        }
        next = outbox.next().await;
    }
}

pub(super) async fn write(socket: &mut SocketIo, mut bytes: Bytes) -> io::Result<()> {
    while !bytes.is_empty() {
        let length = timeout(STALL_TIMEOUT, socket.write(&bytes)).await??;
        bytes.advance(length);
    }
    Ok(())
}

/// Passes the next bytes of the client to `consume`. It holds no buffer while it waits, and is cancel safe.
///
/// # Errors
/// Fails with `UnexpectedEof` once the client has closed the connection.
pub(super) async fn read(socket: &mut SocketIo, mut consume: impl FnMut(&[u8])) -> io::Result<()> {
    poll_fn(|context| {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        std::task::ready!(Pin::new(&mut *socket).poll_read(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }

        consume(buffer.filled());
        Poll::Ready(Ok(()))
    })
    .await
}

/// Discards the client's bytes until it closes the connection.
pub(super) async fn discard_input(socket: &mut SocketIo) {
    while read(socket, |_| {}).await.is_ok() {}
}

/// Closing a socket that has unread data would reset the connection, and discard the last output.
pub(super) async fn shut_down(socket: &mut SocketIo) {
    if socket.shutdown().await.is_ok() {
        let _ = timeout(CLOSE_TIMEOUT, discard_input(socket)).await;
    }
}
