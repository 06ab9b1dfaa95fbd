//! The runtime's end of the probe socket.

use std::{io, iter, os::unix::net::UnixListener as StdListener, path::Path, pin::pin, time::Duration};

use futures::{
    FutureExt, StreamExt,
    stream::{self, FuturesUnordered},
};
use net_utils::unix::{self, SocketError};
use prost::Message;
use rustix::net::SocketType;
use tokio::{
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{BATCH_BYTES_MAX, Batch, Entry, Outcome, Request, Response};
use crate::frame::{read_frame, write_frame};

/// How long a response waits for other running probes, so that they share a write.
const LINGER: Duration = Duration::from_millis(2);
/// Delay after a failed `accept`, which usually means too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A bound probe socket.
#[derive(Debug)]
pub struct Listener(UnixListener);

impl Listener {
    /// Creates an owner-only socket at `path`.
    ///
    /// # Errors
    /// Fails if another process is listening on `path`, or on a socket error.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let listener = StdListener::from(unix::listen(path, SocketType::STREAM)?);
        let register = |source| SocketError::Io { action: "register", path: path.to_owned(), source };
        UnixListener::from_std(listener).map(Self).map_err(register)
    }

    /// Serves until the future is dropped. `probe` is cancelled at the request's timeout, or if the kubelet disconnects.
    pub async fn serve<P, F>(self, probe: P)
    where
        P: Fn(Request) -> F + Clone + Send + 'static,
        F: Future<Output = Response> + Send + 'static,
    {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.0.accept() => match accepted {
                    Ok((stream, _)) => _ = connections.spawn(serve_connection(stream, probe.clone())),
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection for probes");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(result) = connections.join_next() => tracing::debug!(?result, "probe connection closed"),
            }
        }
    }
}

async fn serve_connection<F>(mut stream: UnixStream, probe: impl Fn(Request) -> F) -> io::Result<()>
where
    F: Future<Output = Response>,
{
    let (reader, mut writer) = stream.split();
    let frames = |mut reader| async move { Some((read_frame(&mut reader, BATCH_BYTES_MAX).await, reader)) };
    let mut frames = pin!(stream::unfold(reader, frames));
    let mut running = FuturesUnordered::new();

    loop {
        tokio::select! {
            Some(frame) = frames.next() => {
                for Entry { id, request, .. } in Batch::decode(frame?)?.entries {
                    let request = request.unwrap_or_default();
                    let response = timeout(Duration::from_millis(request.timeout_ms), probe(request));
                    running.push(response.map(move |response| {
                        Entry { id, request: None, response: Some(response.unwrap_or(Outcome::TimedOut.into())) }
                    }));
                }
            }
            Some(first) = running.next() => {
                let mut entries = vec![first];
                entries.extend(iter::from_fn(|| running.next().now_or_never()?));
                if !running.is_empty() {
                    sleep(LINGER).await;
                    entries.extend(iter::from_fn(|| running.next().now_or_never()?));
                }
                write_frame(&mut writer, &Batch { entries }.encode_to_vec()).await?;
            }
        }
    }
}
