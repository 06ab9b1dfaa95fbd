//! Merges interim responses and probes into hyper's output.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;

use super::Exchange;

/// Every response starts with these bytes, so they can be sent before it is known.
pub const RESPONSE_PREFIX: &[u8] = b"HTTP/1.";

/// The writing half of a client's stream. It relies on hyper flushing the stream only when its own buffer is empty.
pub struct Output<'a, S> {
    pub stream: S,
    exchange: &'a Exchange,
    /// The unwritten part of the interim responses.
    interim: Bytes,
    /// Whether hyper has written since its last flush, and so may be in the middle of a message.
    is_mid_write: bool,
    /// Whether the last flush is incomplete, as when a TLS session has buffered output.
    is_flushing: bool,
    /// The number of bytes of the next response that were sent as probes.
    probes: usize,
}

impl<'a, S: AsyncWrite + Unpin> Output<'a, S> {
    pub fn new(stream: S, exchange: &'a Exchange) -> Self {
        Self { stream, exchange, interim: Bytes::new(), is_mid_write: false, is_flushing: false, probes: 0 }
    }

    /// Whether the client has yet to take output that is ready.
    pub fn is_blocked(&self) -> bool {
        self.is_mid_write || self.is_flushing || !self.interim.is_empty()
    }

    pub fn poll_write(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_mid_write {
            // `data` may hold both the rest of hyper's `100 Continue` and the final response, which leaves no place for others.
            self.exchange.take_interim();
        } else {
            ready!(self.poll_interim(cx))?;
            self.is_mid_write = true;
        }
        self.poll_send(cx, data)
    }

    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_mid_write = false;
        ready!(self.poll_interim(cx))?;
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.is_flushing = flushed.is_pending();
        flushed
    }

    /// Sends one more byte of the next response, if the output is between messages and has room.
    pub fn probe(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.is_blocked()
            && let Some(byte) = RESPONSE_PREFIX.get(self.probes..=self.probes)
            && let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(cx, byte)
        {
            self.probes += written?;
        }
        Ok(())
    }

    fn poll_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.interim.is_empty() {
                let Some(interim) = self.exchange.take_interim() else { return Poll::Ready(Ok(())) };
                self.interim = interim.into();
            }
            match ready!(self.poll_send(cx, &self.interim.clone()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.interim.advance(written),
            }
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.probes == 0 {
            return Pin::new(&mut self.stream).poll_write(cx, data);
        }
        let skipped = self.probes.min(data.len());
        self.probes -= skipped;
        Poll::Ready(Ok(skipped))
    }
}
