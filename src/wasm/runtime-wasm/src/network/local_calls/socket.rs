//! A TCP connection that can continue through an in-memory pipe.

use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, Interest, ReadBuf, duplex},
    net::TcpStream,
};

/// The capacity of each direction of a pipe, which stands in for the socket buffers.
const PIPE_BYTES: usize = 256 << 10;

/// One end of a connection. After a splice the TCP connection carries no data, but it stays open and its reset fails reads.
pub(crate) struct Socket {
    tcp: TcpStream,
    state: Mutex<State>,
}

struct State {
    /// Bytes written to TCP, and then to the pipe.
    sent: u64,
    /// Bytes read from TCP, and then from the pipe.
    received: u64,
    is_shut_down: bool,
    /// The task that last waited for data from TCP.
    reader: Waker,
    pipe: Option<Pipe>,
}

struct Pipe {
    stream: DuplexStream,
    /// The number of bytes that the peer sent over TCP. They precede those in the pipe.
    offset: u64,
}

impl Socket {
    /// `tcp` must not have been read or written yet.
    pub fn new(tcp: TcpStream) -> Arc<Self> {
        let state = State { sent: 0, received: 0, is_shut_down: false, reader: Waker::noop().clone(), pipe: None };
        Arc::new(Self { tcp, state: Mutex::new(state) })
    }

    /// Sends all further bytes between the two ends of a connection through a pipe, even in the middle of a message.
    pub(super) fn splice(client: &Self, server: &Self) {
        let mut client = client.state.lock();
        let mut server = server.state.lock();
        if [&client, &server].iter().any(|end| end.is_shut_down || end.pipe.is_some()) {
            return;
        }

        let (client_end, server_end) = duplex(PIPE_BYTES);
        client.pipe = Some(Pipe { stream: client_end, offset: server.sent });
        server.pipe = Some(Pipe { stream: server_end, offset: client.sent });
        client.reader.wake_by_ref();
        server.reader.wake_by_ref();
    }

    pub fn is_spliced(&self) -> bool {
        self.state.lock().pipe.is_some()
    }

    /// Returns a count that grows whenever the peer takes data. The kernel's buffer may hold megabytes of what has been written.
    pub fn bytes_delivered(&self) -> u64 {
        let state = self.state.lock();
        match state.pipe {
            Some(_) => state.sent,
            None => net_utils::keepalive::bytes_acknowledged(&self.tcp).unwrap_or(state.sent),
        }
    }

    pub fn bytes_received(&self) -> u64 {
        self.state.lock().received
    }

    /// Returns whether the kernel holds received bytes, which tokio may not have noticed yet.
    pub fn has_unread_data(&self) -> bool {
        rustix::io::ioctl_fionread(&self.tcp).is_ok_and(|bytes| bytes > 0)
    }

    /// Resolves when the peer has closed or shut down its end, even if there is unread data.
    pub async fn read_closed(&self) {
        // This interest also reports a closed read half, but unlike `READABLE` it ignores data.
        let _ = self.tcp.ready(Interest::PRIORITY).await;
    }

    /// Reads from TCP, and returns the number of bytes.
    fn poll_receive(&self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let receive = || {
            let capacity = buffer.remaining();
            let mut length = 0;
            let result = self.tcp.try_io(Interest::READABLE, || {
                length = self.tcp.try_read_buf(buffer)?;
                // A short read has emptied the socket. Clearing the readiness saves the syscall that would confirm it.
                if (1..capacity).contains(&length) { Err(ErrorKind::WouldBlock.into()) } else { Ok(0) }
            });
            if length > 0 { Ok(length) } else { result }
        };
        poll_io(|| self.tcp.poll_read_ready(context), receive)
    }

    /// Resolves if the TCP connection of a spliced socket fails.
    fn poll_failure(&self, context: &mut Context<'_>) -> Poll<io::Error> {
        match ready!(self.poll_receive(context, &mut ReadBuf::new(&mut [0]))) {
            // The peer closes the pipe too, after its last bytes.
            Ok(0) => Poll::Pending,
            Ok(_) => Poll::Ready(ErrorKind::InvalidData.into()),
            Err(error) => Poll::Ready(error),
        }
    }
}

/// Retries `operation` whenever `poll_ready` reports readiness.
fn poll_io<T>(
    mut poll_ready: impl FnMut() -> Poll<io::Result<()>>,
    mut operation: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        ready!(poll_ready())?;
        match operation() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

/// The handle through which hyper reads and writes a [`Socket`].
pub(crate) struct SocketIo(pub Arc<Socket>);

impl AsyncRead for SocketIo {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket = &*self.0;
        let state = &mut *socket.state.lock();
        if let Some(pipe) = &mut state.pipe
            && state.received >= pipe.offset
        {
            let filled = buffer.filled().len();
            let read = Pin::new(&mut pipe.stream).poll_read(context, buffer);
            state.received += (buffer.filled().len() - filled) as u64;
            return if read.is_pending() { socket.poll_failure(context).map(Err) } else { read };
        }

        state.reader.clone_from(context.waker());
        state.received += ready!(socket.poll_receive(context, buffer))? as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SocketIo {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Socket { tcp, state } = &*self.0;
        let mut state = state.lock();
        let length = ready!(match &mut state.pipe {
            Some(pipe) => Pin::new(&mut pipe.stream).poll_write_vectored(context, slices),
            None => poll_io(|| tcp.poll_write_ready(context), || tcp.try_write_vectored(slices)),
        })?;
        state.sent += length as u64;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        state.is_shut_down = true;
        if let Some(pipe) = &mut state.pipe {
            ready!(Pin::new(&mut pipe.stream).poll_shutdown(context))?;
        }
        Poll::Ready(Ok(rustix::net::shutdown(&self.0.tcp, rustix::net::Shutdown::Write)?))
    }
}
