//! Mutual TLS connections to a peer's kubelet.

use std::{io, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use cluster_network::relays::UPGRADE_PROTOCOL;
use http::{Request, StatusCode, header};
use http_body_util::Empty;
use hyper::{body::Incoming, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use net_utils::http1;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, ServerName},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use node_peers::NodeInfo;

/// The longest error message that is read from a peer.
const MESSAGE_BYTES_MAX: usize = 512;

/// An HTTP/2 CONNECT stream or an upgraded HTTP/1.1 connection.
pub type Stream = TokioIo<Upgraded>;

/// A failure to open a tunnel stream.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("the Node has no InternalIP")]
    NoAddress,
    #[error("{address} has the certificate of {subject:?}")]
    WrongNode { address: SocketAddr, subject: String },
    #[error("{status}: {message}")]
    Rejected { status: StatusCode, message: String },
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl DialError {
    pub async fn from_response(response: http::Response<Incoming>) -> Self {
        let status = response.status();
        let body = http1::read_body(response.into_body(), MESSAGE_BYTES_MAX).await.unwrap_or_default();
        Self::Rejected { status, message: String::from_utf8_lossy(&body).into_owned() }
    }
}

/// Opens connections with the node's client certificate. Callers set the timeout.
#[derive(Clone)]
pub struct Dialer {
    http1: TlsConnector,
    http2: TlsConnector,
}

impl Dialer {
    pub fn new(config: &ClientConfig) -> Self {
        let with_alpn = |protocol: &[u8]| {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(config))
        };
        Self { http1: with_alpn(b"http/1.1"), http2: with_alpn(b"h2") }
    }

    /// Connects to `node` and negotiates HTTP/2.
    pub async fn connect_http2(&self, node: &NodeInfo) -> Result<TlsStream<TcpStream>, DialError> {
        handshake(&self.http2, node, connect_tcp(node).await?).await
    }

    /// Connects to `node` and upgrades a request for `path` to a byte stream.
    pub async fn upgrade(&self, node: &NodeInfo, path: &str) -> Result<Stream, DialError> {
        self.upgrade_over(connect_tcp(node).await?, node, path).await
    }

    /// Like [`Self::upgrade`], over a `transport` that leads to the node's kubelet.
    pub async fn upgrade_over(
        &self,
        transport: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        node: &NodeInfo,
        path: &str,
    ) -> Result<Stream, DialError> {
        let stream = handshake(&self.http1, node, transport).await?;
        let request = Request::get(path)
            .header(header::HOST, &node.name)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, UPGRADE_PROTOCOL)
            .body(Empty::<Bytes>::new())?;

        let response = http1::send(stream, request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(DialError::from_response(response).await);
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    }
}

pub async fn connect_tcp(node: &NodeInfo) -> Result<TcpStream, DialError> {
    let stream = TcpStream::connect(node.kubelet.ok_or(DialError::NoAddress)?).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn handshake<T: AsyncRead + AsyncWrite + Unpin>(
    connector: &TlsConnector,
    node: &NodeInfo,
    transport: T,
) -> Result<TlsStream<T>, DialError> {
    let address = node.kubelet.ok_or(DialError::NoAddress)?;
    let stream = connector.connect(ServerName::from(address.ip()), transport).await?;

    // The IP alone does not identify a node: nodes behind different NATs can have the same one.
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let subject = certificate.and_then(common_name).unwrap_or_default();
    if subject.strip_prefix("system:node:") != Some(node.name.as_str()) {
        return Err(DialError::WrongNode { address, subject });
    }
    Ok(stream)
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    // The CSR approver also checks the last one.
    let name = certificate.subject().iter_common_name().last()?;
    name.as_str().ok().map(str::to_owned)
}
