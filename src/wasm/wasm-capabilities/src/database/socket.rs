//! Sockets to servers, with protection against those that disappear or send too much. The guest chooses the server.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::start_tls;
use crate::{
    Host,
    charge::{Charge, ChargeError},
};

/// A connection whose read buffer grew beyond this is not reused, because the buffer never shrinks.
const MAX_IDLE_BUFFER_BYTES: usize = 1 << 20;

/// Bounds DNS, TCP, TLS and authentication together.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A TCP or TLS stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Connects as the Pod. This does not check [`Host::allows_outbound`].
pub(crate) async fn open_stream(host: &dyn Host, name: &str, port: u16, tls: bool) -> io::Result<Box<dyn Stream>> {
    let stream = host.connect(name, port).await?;
    stream.set_nodelay(true)?;
    Keepalive::default().apply(&stream)?;
    if tls { start_tls(host, name, Box::new(stream)).await } else { Ok(Box::new(stream)) }
}

/// TCP keepalive settings. The defaults fail a connection after 30 s without an acknowledgement, however long a query
/// runs on a healthy server.
pub(crate) struct Keepalive {
    pub(crate) enabled: bool,
    pub(crate) idle: Duration,
    pub(crate) interval: Duration,
    pub(crate) retries: u32,
    pub(crate) user_timeout: Duration,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self {
            enabled: true,
            idle: Duration::from_secs(15),
            interval: Duration::from_secs(5),
            retries: 3,
            user_timeout: Duration::from_secs(30),
        }
    }
}

impl Keepalive {
    pub(crate) fn apply(&self, socket: &TcpStream) -> io::Result<()> {
        sockopt::set_socket_keepalive(socket, self.enabled)?;
        sockopt::set_tcp_keepidle(socket, self.idle)?;
        sockopt::set_tcp_keepintvl(socket, self.interval)?;
        sockopt::set_tcp_keepcnt(socket, self.retries)?;
        Ok(sockopt::set_tcp_user_timeout(socket, self.user_timeout.as_millis().try_into().unwrap_or(u32::MAX))?)
    }
}

/// Charges a client library's read buffer to the container. The libraries buffer a message of any size.
#[derive(Clone)]
pub(crate) struct ReadMeter {
    state: Arc<Mutex<MeterState>>,
    cost: fn(&[u8]) -> usize,
}

struct MeterState {
    charge: Charge,
    error: Option<ChargeError>,
    total: usize,
}

impl ReadMeter {
    /// `cost` estimates the memory that the library needs for the received bytes.
    pub(crate) fn new(host: &Arc<dyn Host>, cost: fn(&[u8]) -> usize) -> Self {
        Self { state: Arc::new(Mutex::new(MeterState { charge: Charge::new(host), error: None, total: 0 })), cost }
    }

    /// Returns a stream whose reads fail when the charge does.
    pub(crate) fn wrap<S>(&self, stream: S) -> Metered<S> {
        Metered { stream, meter: self.clone() }
    }

    /// Records that the library delivered a message, and so reuses its buffer. The peak stays reserved.
    pub(crate) fn message_received(&self) {
        self.state.lock().charge.shrink(usize::MAX);
    }

    /// Returns the cost of everything that was received. It wraps around.
    pub(crate) fn total(&self) -> usize {
        self.state.lock().total
    }

    /// Returns the reason if the meter failed a read. The libraries only report a closed connection.
    pub(crate) fn error(&self) -> Option<ChargeError> {
        self.state.lock().error
    }

    pub(crate) fn is_reusable(&self) -> bool {
        let state = self.state.lock();
        state.error.is_none() && state.charge.reserved() <= MAX_IDLE_BUFFER_BYTES
    }
}

pub(crate) struct Metered<S> {
    stream: S,
    meter: ReadMeter,
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;

        let cost = (self.meter.cost)(&buf.filled()[start..]);
        let mut state = self.meter.state.lock();
        state.total = state.total.wrapping_add(cost);
        if let Some(error) = state.error.or_else(|| state.charge.grow(cost).err()) {
            state.error = Some(error);
            buf.set_filled(start);
            return Poll::Ready(Err(io::Error::other(error)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
