//! Detection of a frozen NATS or Redis server, whose kernel still acknowledges TCP keepalives.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, ReadBuf},
    time::{Sleep, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{BrokerError, wire::Outbox};

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(10);

/// Sends `request` periodically until `stop`, so that a healthy server is never silent. Returns how many it sent.
pub(super) async fn send_until(stop: &CancellationToken, outbox: &Outbox, request: &[u8]) -> u64 {
    let mut sent = 0;
    while timeout(INTERVAL, stop.cancelled()).await.is_err() {
        outbox.send(request);
        sent += 1;
    }
    sent
}

/// Attributes a timeout of an established connection to the server.
pub(super) fn explain_timeout(error: BrokerError) -> BrokerError {
    match error {
        BrokerError::Io(error) if error.kind() == io::ErrorKind::TimedOut => {
            BrokerError::Unresponsive(RESPONSE_TIMEOUT)
        }
        BrokerError::Timeout => BrokerError::Unresponsive(RESPONSE_TIMEOUT),
        error => error,
    }
}

/// Fails a read that waits for [`RESPONSE_TIMEOUT`]. Time between reads, as behind a full inbox, does not count.
pub(super) struct ReadTimeout<R> {
    reader: R,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<R> ReadTimeout<R> {
    pub fn new(reader: R) -> Self {
        Self { reader, deadline: None }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ReadTimeout<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(result) = Pin::new(&mut self.reader).poll_read(cx, buf) {
            self.deadline = None;
            return Poll::Ready(result);
        }

        ready!(self.deadline.get_or_insert_with(|| Box::pin(sleep(RESPONSE_TIMEOUT))).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}
