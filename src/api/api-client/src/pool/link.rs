//! Opens a TLS connection to a server, directly or through a [`Proxy`].

use std::{io, sync::Arc, time::Duration};

use hyper_util::client::legacy::connect::HttpConnector;
use net_utils::with_fallback;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{Address, DialError};
use crate::proxy::Proxy;

/// Every server's certificate is valid for this name, whatever its address.
const SERVER_NAME: &str = "kubernetes";
/// On a link with a long delay, the TLS handshake may take this many round trips.
const HANDSHAKE_ROUND_TRIPS: u32 = 8;

pub(super) struct Link {
    pub stream: TlsStream<TcpStream>,
    /// The time that the TCP handshake took. Unlike a ping's, it does not depend on the server's load.
    pub round_trip: Duration,
}

pub(super) fn proxy_for(address: &Address) -> Option<Proxy> {
    Proxy::from_env(&address.to_string().parse().ok()?)
}

/// `limit` applies to the TCP handshake and again to the TLS handshake, on each path.
pub(super) async fn open(
    address: &Address,
    tls: &Arc<ClientConfig>,
    proxy: Option<Proxy>,
    limit: Duration,
) -> Result<Link, DialError> {
    let direct = handshake(address, tls, TcpStream::connect((address.host.as_str(), address.port)), limit);
    let Some(proxy) = proxy else { return direct.await };
    let proxied = handshake(address, tls, connect_through(&proxy, address), limit);

    // Boxed, because few hosts have a proxy.
    Box::pin(with_fallback(direct, proxied)).await.map_err(|errors| match errors {
        // A path that has reached a server has the cause, and callers inspect it.
        (_, error) | (error, _) if is_tls_error(&error) => error,
        (direct, proxied) => {
            DialError::Proxy { direct: Box::new(direct), proxy: proxy.to_string(), cause: cause_of(&proxied) }
        }
    })
}

async fn handshake(
    address: &Address,
    tls: &Arc<ClientConfig>,
    connect: impl Future<Output = io::Result<TcpStream>>,
    limit: Duration,
) -> Result<Link, DialError> {
    let network = |source| DialError::Network { address: address.clone(), source };
    let timed_out = |after| DialError::Timeout { address: address.clone(), after };

    let started = Instant::now();
    let stream = timeout(limit, connect).await.map_err(|_| timed_out(limit))?.map_err(network)?;
    let round_trip = started.elapsed();
    stream.set_nodelay(true).map_err(network)?;

    let limit = limit.max(round_trip * HANDSHAKE_ROUND_TRIPS);
    let name = ServerName::try_from(SERVER_NAME).expect("a valid name");
    let connect = TlsConnector::from(tls.clone()).connect(name, stream);
    let stream = timeout(limit, connect).await.map_err(|_| timed_out(limit))?.map_err(network)?;
    Ok(Link { stream, round_trip })
}

async fn connect_through(proxy: &Proxy, address: &Address) -> io::Result<TcpStream> {
    proxy.connect(address.to_string().parse().map_err(io::Error::other)?, HttpConnector::new()).await
}

fn is_tls_error(error: &DialError) -> bool {
    matches!(error, DialError::Network { source, .. } if source.kind() == io::ErrorKind::InvalidData)
}

/// Describes `error` without the server's address.
fn cause_of(error: &DialError) -> String {
    match error {
        DialError::Network { source, .. } => source.to_string(),
        _ => "no response".to_owned(),
    }
}
