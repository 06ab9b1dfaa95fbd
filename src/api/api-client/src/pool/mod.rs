//! An API client transport that fails over between the cluster's servers.
//!
//! [`Pool`] is a tower service for `kube::Client`. It keeps one HTTP/2 connection, and opens more only when that one
//! reaches the stream limit. Servers are verified against the cluster CA under the name `kubernetes`, so any address
//! works. The pool fails over when the connection breaks, when the server has lost its quorum (`health.rs`), or when
//! keep-alives go unanswered for two seconds (more on a link with a long delay, and 30 with a single server or on a
//! [metered](crate::metered) link). It tries all servers in turn, with jitter and bounded backoff, indefinitely.
//!
//! A request that had not been written is sent on the new connection. Any other fails, because its outcome is unknown
//! and a write must not be repeated blindly. Like client-go, the pool retries responses with `Retry-After`.

mod connection;
mod deflate;
mod dial;
mod health;
mod link;
mod servers;

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bootstrap_token::JoinToken;
use component_base::{SharedEntropy, metrics::RestClientMetrics};
use http::{HeaderValue, Request, Response, StatusCode, header};
use kube::{
    Client,
    client::{Body, middleware::BaseUriLayer},
};
use net_utils::tls::TrustBundle;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tower::{BoxError, Service, ServiceBuilder};

use connection::{Connection, ResponseBody};
pub use dial::{ClientCertificate, DialError, IdentityError, connect_tls, tls};
pub use servers::{Address, DEFAULT_PORT, InvalidAddress, Servers, listed, servers_of};

/// The agent's User-Agent, which makes `kubelet` the field manager of its writes.
pub const AGENT_USER_AGENT: &str = "kubelet/coracle";
/// How long an agent's request waits for a connection before it fails, so that the caller can report the cause.
pub const AGENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The limits on the number of `Retry-After` retries, and on their delay.
const RETRIES_MAX: u32 = 10;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// The maximum number of connections.
const CONNECTIONS_MAX: usize = 64;

/// No server was reached within the connect timeout.
#[derive(Debug, thiserror::Error)]
#[error("failed to reach any server: {reasons}")]
pub struct Unreachable {
    reasons: String,
}

/// Options for [`Pool::new`].
pub struct PoolConfig {
    /// The server addresses.
    pub servers: Arc<Servers>,
    /// The cluster CAs.
    pub cas: Arc<TrustBundle>,
    /// The client certificate.
    pub certificate: Arc<ClientCertificate>,
    /// A bearer token, as an alternative to the certificate.
    pub token: Option<JoinToken>,
    /// The User-Agent header.
    pub user_agent: &'static str,
    /// The server to try first. Defaults to a random one, to spread the load.
    pub first: Option<Address>,
    /// How long a request waits for a connection.
    pub connect_timeout: Duration,
    /// The source of jitter.
    pub entropy: SharedEntropy,
}

/// A handle to the pool. The connections close when the last clone is dropped.
#[derive(Clone)]
pub struct Pool(Arc<PoolInner>);

struct PoolInner {
    dialer: Arc<connection::Dialer>,
    bearer: Option<HeaderValue>,
    user_agent: &'static str,
    connect_timeout: Duration,
    connections: Mutex<Vec<Arc<Connection>>>,
    metrics: RestClientMetrics,
}

impl Pool {
    /// Creates a pool and starts connecting.
    pub fn new(config: PoolConfig) -> Self {
        let tls = dial::tls(config.cas, config.certificate);
        let bearer = config.token.map(|token| {
            let mut value =
                HeaderValue::from_str(&format!("Bearer {token}")).expect("a token is alphanumeric with dots");
            value.set_sensitive(true);
            value
        });
        let dialer = Arc::new(connection::Dialer::new(config.servers, tls, config.first, config.entropy));
        let connections = Mutex::new(vec![Connection::open(dialer.clone())]);
        let user_agent = config.user_agent;
        let connect_timeout = config.connect_timeout;
        Self(Arc::new(PoolInner {
            dialer,
            bearer,
            user_agent,
            connect_timeout,
            connections,
            metrics: Default::default(),
        }))
    }

    /// An API client that uses this pool.
    pub fn client(&self) -> Client {
        let base = http::Uri::from_static("https://kubernetes");
        let service = ServiceBuilder::new().layer(BaseUriLayer::new(base)).service(self.clone());
        Client::new(service, "default")
    }

    /// The metrics of the pool's requests.
    pub fn metrics(&self) -> &RestClientMetrics {
        &self.0.metrics
    }

    /// The server that was connected last.
    pub fn server(&self) -> Option<Address> {
        self.0.dialer.preferred()
    }

    /// Reconnects, for example after certificate rotation. In-flight requests finish on the old connections.
    pub fn renew(&self) {
        self.0.dialer.renew();
    }

    /// Returns a receiver that is notified of each new connection. A request that never ends should move to it, so that the old one
    /// can close.
    pub fn reconnections(&self) -> watch::Receiver<()> {
        self.0.dialer.reconnections.subscribe()
    }

    /// Closes the connections although clones of the pool remain. Their requests fail.
    pub fn close(&self) {
        self.0.dialer.closed.cancel();
    }

    /// Returns a connection with a free stream, opening one if necessary.
    fn connection(&self) -> Arc<Connection> {
        let mut connections = self.0.connections.lock();
        // Extra connections are closed once the first has enough capacity again.
        while connections.len() > 1 && connections[0].is_half_empty() && connections[connections.len() - 1].is_idle() {
            connections.pop();
        }

        let free = connections.iter().find(|connection| connection.has_capacity()).cloned();
        free.unwrap_or_else(|| {
            if connections.len() < CONNECTIONS_MAX {
                connections.push(Connection::open(self.0.dialer.clone()));
            }
            // The newest has the most capacity. The list is never empty.
            connections[connections.len() - 1].clone()
        })
    }

    async fn send(self, mut request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
        let codings = deflate::accept_encoding(request.uri(), crate::metered::is_enabled());
        let headers = request.headers_mut();
        headers.entry(header::USER_AGENT).or_insert(HeaderValue::from_static(self.0.user_agent));
        if let Some(bearer) = &self.0.bearer {
            headers.insert(header::AUTHORIZATION, bearer.clone());
        }
        // kube requests `identity` for watches. The connection decodes the body, so the caller still gets that.
        if let Some(codings) = codings
            && headers.get(header::ACCEPT_ENCODING).is_none_or(|coding| coding == "identity")
        {
            headers.insert(header::ACCEPT_ENCODING, codings);
        }

        let mut retries = 0;
        loop {
            let retry = if retries < RETRIES_MAX { try_clone(&request) } else { None };
            let connection = self.connection();
            let method = request.method().clone();
            let started = Instant::now();
            let response = connection.send(request, started + self.0.connect_timeout).await;
            let code = response.as_ref().ok().map(|response| response.status().as_u16());
            self.0.metrics.record(method.as_str(), code, started.elapsed());

            let response = response?;
            let (Some(backoff), Some(try_clone)) = (retry_after(&response), retry) else { return Ok(response) };
            retries += 1;
            request = try_clone;
            drop(response);
            tokio::time::sleep(backoff).await;
        }
    }
}

/// The delay that a 429 or 5xx response requests.
fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let status = response.status();
    if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
        return None;
    }
    Some(net_utils::retry_after::seconds(response.headers())?.min(RETRY_AFTER_MAX))
}

/// Clones a request whose body is buffered.
fn try_clone(request: &Request<Body>) -> Option<Request<Body>> {
    let mut retry = Request::new(request.body().try_clone()?);
    *retry.method_mut() = request.method().clone();
    *retry.uri_mut() = request.uri().clone();
    *retry.headers_mut() = request.headers().clone();
    Some(retry)
}

impl Service<Request<Body>> for Pool {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

#[cfg(test)]
mod tests;
