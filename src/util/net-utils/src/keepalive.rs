//! Fails TCP connections about ten seconds after the peer's host has stopped responding.
//!
//! [`enable`] covers a connection that waits to receive. The kernel suspends keepalive while sent data is unacknowledged, and
//! retransmits for about 15 minutes instead. [`MonitoredStream`] covers that case too. `TCP_USER_TIMEOUT` is no substitute,
//! because it also aborts a connection whose peer is alive and only slow to read.
//!
//! If the peer's receive window was already closed when it died, detection takes longer: the kernel backs off its window probes.

use std::{
    io::{self, IoSlice},
    mem,
    os::fd::{AsFd, AsRawFd},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use nix::{errno::Errno, libc};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

/// Idle time before the first keepalive probe.
const IDLE: Duration = Duration::from_secs(5);
/// Interval between unacknowledged keepalive probes.
const INTERVAL: Duration = Duration::from_secs(1);
const PROBES: u32 = 5;
const TIMEOUT: Duration = IDLE.saturating_add(INTERVAL.saturating_mul(PROBES));
/// Fewer consecutive retransmissions or window probes are attributed to packet loss, however long they take.
const RETRIES_MIN: u8 = 4;

/// Enables TCP keepalive, before or after `connect`. An idle connection then exchanges two packets every five seconds.
///
/// # Errors
/// Fails if `socket` is not a TCP socket.
pub fn enable(socket: impl AsFd) -> io::Result<()> {
    sockopt::set_tcp_keepidle(&socket, IDLE)?;
    sockopt::set_tcp_keepintvl(&socket, INTERVAL)?;
    sockopt::set_tcp_keepcnt(&socket, PROBES)?;
    Ok(sockopt::set_socket_keepalive(&socket, true)?)
}

/// A stream whose pending reads and writes fail once the peer is dead, even if sent data is unacknowledged.
#[derive(Debug)]
pub struct MonitoredStream {
    stream: TcpStream,
    // A timer wakes only one task, and each direction may have its own.
    read_timer: Pin<Box<Sleep>>,
    write_timer: Pin<Box<Sleep>>,
}

impl MonitoredStream {
    /// Wraps `stream` and calls [`enable`] on it.
    ///
    /// # Errors
    /// Fails if the socket options cannot be set.
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        enable(&stream)?;
        Ok(Self { stream, read_timer: Box::pin(sleep(TIMEOUT)), write_timer: Box::pin(sleep(TIMEOUT)) })
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.stream).poll_read(cx, buf);
        if read.is_ready() { read } else { poll_failure(&this.stream, this.read_timer.as_mut(), cx) }
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        if written.is_ready() { written } else { poll_failure(&this.stream, this.write_timer.as_mut(), cx) }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Stays pending while the peer is alive, and never returns `Ok`.
fn poll_failure<T>(stream: &TcpStream, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
    loop {
        ready!(timer.as_mut().poll(cx));
        let info = tcp_info(stream)?;
        let silence = Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into());

        // A slow reader can be silent for longer, but it acknowledges each window probe, which resets the count.
        if silence >= TIMEOUT && info.tcpi_retransmits.max(info.tcpi_probes) >= RETRIES_MIN {
            // Closing then discards the queued data, which would otherwise arrive after a partition has healed.
            sockopt::set_socket_linger(stream, Some(Duration::ZERO)).map_err(io::Error::from)?;
            return Poll::Ready(Err(io::Error::from(Errno::ETIMEDOUT)));
        }
        timer.as_mut().reset(Instant::now() + TIMEOUT.saturating_sub(silence).max(INTERVAL));
    }
}

/// Returns the number of bytes that the peer has acknowledged. It shows a slow reader's progress long before the socket is writable.
///
/// # Errors
/// Fails if `stream` is not a TCP socket.
pub fn bytes_acknowledged(stream: &TcpStream) -> io::Result<u64> {
    Ok(tcp_info(stream)?.tcpi_bytes_acked)
}

fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: the struct consists of integers.
    let mut info: libc::tcp_info = unsafe { mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;

    // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes to `info`.
    let result = unsafe {
        libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length)
    };
    Errno::result(result)?;
    Ok(info)
}
