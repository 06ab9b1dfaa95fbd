//! New connections to endpoints.

use std::{io, sync::Arc, time::Duration};

use ingress_config::BackendProtocol;
use node_peers::Outage;
use rustls::pki_types::ServerName;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{Attempt, AttemptError};
use crate::{Connector, Limits, Stream, proxy::ProxyError};

/// A connection's share of the Service's and the proxy's connection limits.
pub type Permits = [OwnedSemaphorePermit; 2];

/// The HTTP version to negotiate with a TLS backend.
#[derive(Clone, Copy)]
pub enum Alpn {
    Http1,
    Http2,
}

pub struct Dialer {
    connector: Arc<dyn Connector>,
    capacity: Arc<Semaphore>,
    timeout: Duration,
    http1_tls: TlsConnector,
    http2_tls: TlsConnector,
}

impl Dialer {
    pub fn new(connector: Arc<dyn Connector>, limits: &Limits) -> Self {
        let tls = |protocol: &[u8]| {
            let mut config = net_utils::tls::insecure_client_config();
            config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(config))
        };
        Self {
            connector,
            capacity: Arc::new(Semaphore::new(limits.max_connections)),
            timeout: limits.connect_timeout,
            http1_tls: tls(b"http/1.1"),
            http2_tls: tls(b"h2"),
        }
    }

    /// Connects to the attempt's endpoint, and ejects the endpoint if that fails.
    pub(super) async fn dial(&self, attempt: &Attempt<'_>, alpn: Alpn) -> Result<(Stream, Permits), AttemptError> {
        let Attempt { client, upstream, endpoint, .. } = attempt;
        let permits =
            [upstream.reserve()?, self.capacity.clone().try_acquire_owned().map_err(|_| ProxyError::Overloaded)?];

        let connected = tokio::select! {
            connected = timeout(self.timeout, self.connect(attempt, alpn)) => connected,
            () = upstream.abandoned(endpoint.address, Outage::Unreachable, &client.shared.peers) => {
                return Err(AttemptError::Connect(ProxyError::Connect));
            }
        };
        let (error, cause) = match connected {
            Ok(Ok(stream)) => {
                endpoint.restore();
                return Ok((stream, permits));
            }
            Ok(Err(cause)) => (ProxyError::Connect, cause),
            Err(_) => (ProxyError::BackendTimeout, io::ErrorKind::TimedOut.into()),
        };

        if endpoint.eject() {
            tracing::warn!(service = %upstream.service, endpoint = %endpoint.address, error = %cause, "failed to connect to endpoint");
        }
        Err(AttemptError::Connect(error))
    }

    async fn connect(&self, attempt: &Attempt<'_>, alpn: Alpn) -> io::Result<Stream> {
        let stream = self.connector.connect(attempt.endpoint.address).await?;
        if attempt.upstream.service.protocol != BackendProtocol::Https {
            return Ok(stream);
        }

        let name = ServerName::try_from(attempt.upstream.host.as_bytes()).map_err(io::Error::other)?.to_owned();
        let tls = match alpn {
            Alpn::Http1 => &self.http1_tls,
            Alpn::Http2 => &self.http2_tls,
        };
        Ok(Stream::Other(Box::new(tls.connect(name, stream).await?)))
    }
}
