//! TLS connections for clients that use HTTP/2 directly, as client-go and etcd's Go client do. The `kube` client uses
//! HTTP/1.1, in which a server that shuts down cannot indicate which requests it has not processed.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName,
        pem::{self, PemObject},
    },
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Timeout for the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A failure to load the client certificate for the etcd API.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file is missing or is not PEM.
    #[error("failed to read etcd {name}: {source}")]
    Read {
        /// The file's name.
        name: &'static str,
        /// The underlying error.
        source: pem::Error,
    },
    /// A certificate or the key is invalid.
    #[error("failed to load the etcd certificates: {0}")]
    Invalid(#[from] rustls::Error),
}

/// Opens a TLS connection to a server.
///
/// # Errors
/// Fails if the connection fails or times out, or the server's certificate is not valid for `address`.
pub async fn dial(address: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    let connect = async {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        TlsConnector::from(tls).connect(ServerName::from(address.ip()), stream).await
    };
    timeout(CONNECT_TIMEOUT, connect).await?.map(TokioIo::new)
}

/// Builds the TLS configuration for an etcd API client from the certificates that a server writes to `dir`.
///
/// # Errors
/// Fails if a file is missing or invalid.
pub fn etcd_client(dir: &Path) -> Result<Arc<ClientConfig>, CertificateError> {
    let unreadable = |name| move |source| CertificateError::Read { name, source };
    let certificate = |name| CertificateDer::from_pem_file(dir.join(name)).map_err(unreadable(name));
    let key = PrivateKeyDer::from_pem_file(dir.join("client.key")).map_err(unreadable("client.key"))?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.crt")?)?;

    let builder = ClientConfig::builder_with_provider(net_utils::tls::crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let mut config = builder.with_client_auth_cert(vec![certificate("client.crt")?], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}
