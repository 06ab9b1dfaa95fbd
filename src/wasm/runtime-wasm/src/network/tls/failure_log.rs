//! Explains TLS failures in the container's log, because a guest gets only an error code.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use cri::log::CriLog;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::client::TlsStream;
use wasm_capabilities::explain_tls_error;

use crate::container::environment::report_to;

pub(super) struct FailureLog {
    log: Arc<CriLog>,
    /// The last failure in the log, which is not repeated.
    last: Mutex<String>,
}

impl FailureLog {
    pub fn new(log: Arc<CriLog>) -> Arc<Self> {
        Arc::new(Self { log, last: Mutex::default() })
    }

    pub fn report(&self, failure: String) {
        let mut last = self.last.lock();
        if *last != failure {
            report_to(&self.log, &failure);
            *last = failure;
        }
    }

    /// Reports `error` if it is a TLS failure with a known fix.
    pub fn explain(&self, host: &str, error: &io::Error) {
        if let Some(explanation) = explain_tls_error(error) {
            self.report(format!("failed to connect to {host}: {explanation}"));
        }
    }
}

/// In TLS 1.3, the server's rejection of a client certificate arrives after the handshake. It is logged from the
/// stream, because HTTP/2 reduces an I/O error to its text.
pub(crate) struct LoggedStream<S> {
    pub(super) stream: TlsStream<S>,
    pub(super) host: String,
    pub(super) failures: Arc<FailureLog>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> LoggedStream<S> {
    pub fn alpn_protocol(&self) -> Option<&[u8]> {
        self.stream.get_ref().1.alpn_protocol()
    }

    /// A write can fail before the alert that preceded the server's close is read.
    fn check_write<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if matches!(poll, Poll::Ready(Err(_))) {
            let _ = Pin::new(self).poll_read(cx, &mut ReadBuf::new(&mut []));
        }
        poll
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for LoggedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        if let Poll::Ready(Err(error)) = &poll {
            self.failures.explain(&self.host, error);
        }
        poll
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LoggedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.check_write(cx, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.check_write(cx, poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_write(cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
