//! Forwards requests to the leader's endpoint over one HTTP/2 connection.

use std::{error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use component_base::Tasks;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, sync::Mutex, time::timeout};
use tokio_rustls::TlsConnector;

/// Time limit for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// While a request is in flight, a silent connection is pinged after this long, and closed after as long again.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

type Connection = http2::SendRequest<Full<Bytes>>;
type BoxError = Box<dyn Error + Send + Sync>;

/// A client for the current leader.
pub struct Forwarder {
    tls: TlsConnector,
    tasks: Tasks,
    /// The most recent connection and its address.
    connection: Mutex<Option<(String, Connection)>>,
}

impl Forwarder {
    pub fn new(tls: Arc<ClientConfig>, tasks: Tasks) -> Self {
        Self { tls: tls.into(), tasks, connection: Mutex::default() }
    }

    /// Sends a request once to the server at `address`, given as `HOST:PORT`, and reads a response of up to `limit`
    /// bytes.
    pub async fn post(&self, address: &str, path: &str, body: Bytes, limit: usize) -> Result<Bytes, BoxError> {
        let mut connection = timeout(CONNECT_TIMEOUT, self.connect(address)).await??;
        let request = http::Request::post(format!("https://kubernetes{path}")).body(Full::new(body))?;
        let response = connection.send_request(request).await?;
        if !response.status().is_success() {
            // A 401 means that the connection has outlived its client certificate.
            self.connection.lock().await.take();
            return Err(format!("it returned {}", response.status()).into());
        }
        Ok(Limited::new(response.into_body(), limit).collect().await?.to_bytes())
    }

    /// Returns the open connection to `address`, or opens one.
    async fn connect(&self, address: &str) -> Result<Connection, BoxError> {
        let mut cached = self.connection.lock().await;
        if let Some((_, connection)) = cached.as_ref().filter(|(to, open)| to == address && !open.is_closed()) {
            return Ok(connection.clone());
        }

        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = self.tls.connect(ServerName::try_from("kubernetes")?, stream).await?;
        let (connection, driver) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .handshake(TokioIo::new(stream))
            .await?;
        // The requests in flight report a failure.
        self.tasks.isolated().spawn("guest-forward", async move { drop(driver.await) });

        *cached = Some((address.to_owned(), connection.clone()));
        Ok(connection)
    }
}
