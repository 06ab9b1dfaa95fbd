//! The Unix socket transport: one request and one response per connection, each prefixed with its length.

use std::{io, os::unix::net::UnixListener as StdListener, path::Path, time::Duration};

use bytes::Bytes;
use net_utils::unix::{self, SocketError};
use rustix::net::SocketType;
use tokio::{
    io::AsyncReadExt,
    net::{UnixListener, UnixStream},
    task::JoinSet,
};

use super::MESSAGE_BYTES_MAX;
use crate::frame::{read_frame, write_frame};

/// The name of the agent's socket in the runtime's directory.
pub const SOCKET: &str = "kv.sock";
/// Delay after a failed `accept`, which usually means too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Listens at `path` and returns a future that serves requests until it is dropped. `relay` maps an encoded request to
/// an encoded response, and is cancelled if the client disconnects.
///
/// # Errors
/// Fails if another process is listening on `path`, or on a socket error.
pub fn serve<R, F>(path: &Path, relay: R) -> Result<impl Future<Output = ()> + use<R, F>, SocketError>
where
    R: Fn(Bytes) -> F + Clone + Send + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    let listener = UnixListener::from_std(StdListener::from(unix::listen(path, SocketType::STREAM)?))
        .map_err(|source| SocketError::Io { action: "listen on", path: path.to_owned(), source })?;

    Ok(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(serve_connection(stream, relay.clone()))),
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a key-value connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(served) = connections.join_next() => if let Ok(Err(error)) = served {
                    tracing::debug!(%error, "key-value connection failed");
                },
            }
        }
    })
}

async fn serve_connection<F: Future<Output = Bytes>>(
    mut stream: UnixStream,
    relay: impl Fn(Bytes) -> F,
) -> io::Result<()> {
    let request = read_frame(&mut stream, MESSAGE_BYTES_MAX).await?;
    let response = tokio::select! {
        response = relay(request) => response,
        // The client sends nothing more, so this only returns when it disconnects.
        _ = stream.read_u8() => return Ok(()),
    };
    write_frame(&mut stream, &response).await
}

/// Sends an encoded request and returns the encoded response.
pub(super) async fn exchange(mut stream: UnixStream, request: &[u8]) -> io::Result<Bytes> {
    write_frame(&mut stream, request).await?;
    read_frame(&mut stream, MESSAGE_BYTES_MAX).await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn socket_is_private_and_outlives_an_oversized_message() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SOCKET);
        tokio::spawn(serve(&path, std::future::ready).unwrap());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let mut oversized = UnixStream::connect(&path).await.unwrap();
        oversized.write_u32(u32::MAX).await.unwrap();
        assert_eq!(oversized.read_u8().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

        let _stalled = UnixStream::connect(&path).await.unwrap();
        assert_eq!(exchange(UnixStream::connect(&path).await.unwrap(), b"echo").await.unwrap(), "echo");
    }
}
