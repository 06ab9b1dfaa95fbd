//! A connection that suspects its peer when sent data gets no response.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use node_peers::{Peers, RESPONSE_TIMEOUT};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

/// One task must both read and write, as an HTTP/2 connection does.
pub struct Monitored<S> {
    stream: S,
    peers: Peers,
    node_name: String,
    awaits_response: bool,
    deadline: Pin<Box<Sleep>>,
}

impl<S> Monitored<S> {
    pub fn new(stream: S, peers: Peers, node_name: String) -> Self {
        Self { stream, peers, node_name, awaits_response: false, deadline: Box::pin(sleep(RESPONSE_TIMEOUT)) }
    }

    fn check_deadline(&mut self, context: &mut Context<'_>) {
        if self.awaits_response && self.deadline.as_mut().poll(context).is_ready() {
            self.awaits_response = false;
            self.peers.suspect_node(&self.node_name);
        }
    }

    fn expect_response(&mut self, context: &mut Context<'_>) {
        if !self.awaits_response {
            self.awaits_response = true;
            self.deadline.as_mut().reset(Instant::now() + RESPONSE_TIMEOUT);
            self.check_deadline(context);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Monitored<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.awaits_response &= read.is_pending();
        self.check_deadline(context);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Monitored<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.expect_response(context);
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.expect_response(context);
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
