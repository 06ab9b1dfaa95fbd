//! TLS to servers, with errors that name the fix.

use std::{
    error::Error,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use component_base::errors::causes;
use rustls::{AlertDescription, CertificateError, pki_types::ServerName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::Stream;
use crate::Host;

/// Starts TLS with the server `name`, with the Pod's CAs and its client certificate for that server.
pub(crate) async fn start_tls(host: &dyn Host, name: &str, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
    start_tls_with_alpn(host, name, Vec::new(), stream).await
}

/// Like [`start_tls`], and offers `protocols`, each of 1 to 255 bytes.
pub(crate) async fn start_tls_with_alpn(
    host: &dyn Host,
    name: &str,
    protocols: Vec<Vec<u8>>,
    stream: Box<dyn Stream>,
) -> io::Result<Box<dyn Stream>> {
    let mut config = host.tls_config(name)?;
    config.alpn_protocols = protocols;
    start_tls_with_config(config, name, stream).await
}

pub(crate) async fn start_tls_with_config(
    config: rustls::ClientConfig,
    name: &str,
    stream: Box<dyn Stream>,
) -> io::Result<Box<dyn Stream>> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(explained)?;
    Ok(Box::new(ExplainedStream { stream, log: None }))
}

/// Describes the TLS failure among the causes of `error` and its fix, if there is one.
pub fn explain_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
    let error = causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>())?;
    let fix = match error {
        rustls::Error::InvalidCertificate(problem) => match problem {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "add the server's CA or self-signed certificate to the Pod's CAs, for example with SSL_CERT_FILE"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "the host must be a subjectAltName of the server's certificate, whose common name is ignored"
            }
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "renew the server's certificate, or correct the node's clock"
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "correct the node's clock",
            // rustls does not export the type of these errors.
            CertificateError::Other(other) => {
                let problem = match other.0.to_string().as_str() {
                    "UnsupportedCertVersion" => "it is X.509 version 1; reissue it with a subjectAltName",
                    "CaUsedAsEndEntity" => "it is a CA certificate; reissue it with basicConstraints=CA:FALSE",
                    _ => return None,
                };
                return Some(format!("invalid peer certificate: {problem}"));
            }
            _ => return None,
        },
        rustls::Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => {
                "the server requires a client certificate; set the Pod annotation coracle.dev/client-certificates"
            }
            // TLS 1.2 has no alert for a missing certificate.
            AlertDescription::HandshakeFailure | AlertDescription::BadCertificate => {
                "if the server requires a client certificate, check the Pod annotation coracle.dev/client-certificates"
            }
            AlertDescription::UnknownCA | AlertDescription::CertificateUnknown | AlertDescription::DecryptError => {
                "use a client certificate from a CA that the server trusts"
            }
            AlertDescription::CertificateExpired | AlertDescription::CertificateRevoked => {
                "renew the client certificate"
            }
            AlertDescription::NoApplicationProtocol => "offer an ALPN protocol that the server supports",
            _ => return None,
        },
        _ => return None,
    };
    Some(format!("{error}; {fix}"))
}

fn explained(error: io::Error) -> io::Error {
    match explain_tls_error(&error) {
        Some(message) => io::Error::new(error.kind(), message),
        None => error,
    }
}

type ErrorLog = Box<dyn Fn(&io::Error) + Send + Sync>;

/// A TLS stream that explains its failures, in its errors or in a log. In TLS 1.3, the server's rejection of a client
/// certificate arrives after the handshake.
pub struct ExplainedStream<S> {
    stream: TlsStream<S>,
    /// Without a log, an explanation replaces the error.
    log: Option<ErrorLog>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ExplainedStream<S> {
    /// Passes read errors to `log`, and returns all errors unchanged, so that callers can downcast them to
    /// [`rustls::Error`]. The stream has to log them, because HTTP/2 reduces an I/O error to its text.
    pub fn with_log(stream: TlsStream<S>, log: impl Fn(&io::Error) + Send + Sync + 'static) -> Self {
        Self { stream, log: Some(Box::new(log)) }
    }

    /// The protocol that the server has selected.
    pub fn alpn_protocol(&self) -> Option<&[u8]> {
        self.stream.get_ref().1.alpn_protocol()
    }

    fn read_error(&self, error: io::Error) -> io::Error {
        let Some(log) = &self.log else { return explained(error) };
        log(&error);
        error
    }

    /// A write can fail before the alert that preceded the server's close is read.
    fn write_error(&mut self, cx: &mut Context<'_>, error: io::Error) -> io::Error {
        match Pin::new(&mut *self).poll_read(cx, &mut ReadBuf::new(&mut [])) {
            Poll::Ready(Err(alert)) if self.log.is_none() && alert.kind() == io::ErrorKind::InvalidData => alert,
            _ => error,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ExplainedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        poll.map_err(|error| self.read_error(error))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ExplainedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, buf);
        poll.map_err(|error| self.write_error(cx, error))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        poll.map_err(|error| self.write_error(cx, error))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        poll.map_err(|error| self.write_error(cx, error))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
