//! The byte stream of a client or backend connection.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    task::{Context, Poll, Waker},
};

use rustix::{io::Errno, net::RecvFlags};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// Any bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection. Plain TCP avoids dynamic dispatch.
pub enum Stream {
    /// A socket, which should have `TCP_NODELAY` set.
    Tcp(TcpStream),
    /// A TLS session or a tunnel.
    Other(Box<dyn Io>),
}

impl Stream {
    /// Whether the peer has neither closed the connection nor sent anything, as far as the event loop has seen. This normally
    /// makes no syscall. If it returns false, data may have been discarded.
    pub(crate) fn seems_idle(&mut self) -> bool {
        match self {
            Self::Tcp(socket) => socket.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock),
            Self::Other(io) => Pin::new(io)
                .poll_read(&mut Context::from_waker(Waker::noop()), &mut ReadBuf::new(&mut [0]))
                .is_pending(),
        }
    }

    /// Like [`Self::seems_idle`], but also sees a close that the event loop has not processed yet.
    pub(crate) fn is_idle(&mut self) -> bool {
        match self {
            Self::Tcp(socket) => rustix::net::recv(&*socket, &mut [0; 1], RecvFlags::DONTWAIT) == Err(Errno::AGAIN),
            Self::Other(_) => self.seems_idle(),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_read(cx, buffer),
            Self::Other(io) => Pin::new(io).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_write(cx, data),
            Self::Other(io) => Pin::new(io).poll_write(cx, data),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_flush(cx),
            Self::Other(io) => Pin::new(io).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Other(io) => Pin::new(io).poll_shutdown(cx),
        }
    }
}
