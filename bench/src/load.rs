//! HTTP load generation: polling until a server responds, and sustained concurrent requests.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use futures::{TryStreamExt, stream::FuturesUnordered};
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, body::Bytes, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::{
    deadline::{DEADLINE, with_deadline, with_timeout},
    error::BenchError,
};

/// The pause between attempts whose latency is measured. Without one, the client would take a core from the cluster.
const RETRY_INTERVAL: Duration = Duration::from_micros(250);

/// A complete HTTP response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub body: Bytes,
}

impl Response {
    /// Whether this is a 200 whose body contains `text`.
    pub fn is_ok_with(&self, text: &str) -> bool {
        self.status == 200 && String::from_utf8_lossy(&self.body).contains(text)
    }

    /// Returns the body of a 200. For another status, the error includes the body.
    pub fn into_ok_body(self) -> io::Result<Bytes> {
        if self.status == 200 {
            return Ok(self.body);
        }
        Err(io::Error::other(format!("unexpected status {}: {}", self.status, String::from_utf8_lossy(&self.body))))
    }
}

type Connection = http1::SendRequest<Full<Bytes>>;

async fn connect(address: SocketAddr) -> io::Result<Connection> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    // With half of the ephemeral ports in TIME_WAIT, each `connect` takes milliseconds.
    stream.set_zero_linger()?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Sends a POST if there is a body, and otherwise a GET.
async fn send(connection: &mut Connection, host: &str, path: &str, body: Bytes) -> io::Result<Response> {
    let method = if body.is_empty() { Method::GET } else { Method::POST };
    let request = Request::builder().method(method).uri(path).header("host", host).body(Full::new(body));
    connection.ready().await.map_err(io::Error::other)?;
    let response = connection.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let status = response.status().as_u16();
    Ok(Response { status, body: response.into_body().collect().await.map_err(io::Error::other)?.to_bytes() })
}

/// Sends one GET on a new connection.
pub async fn get(address: SocketAddr, path: &str) -> io::Result<Response> {
    get_from_host(address, &address.to_string(), path).await
}

/// Like [`get`], with `host` in the Host header.
pub async fn get_from_host(address: SocketAddr, host: &str, path: &str) -> io::Result<Response> {
    send(&mut connect(address).await?, host, path, Bytes::new()).await
}

/// Sends a request `count` times on one connection, and returns the last response's body. Any status but 200 is an error.
pub async fn repeat(address: SocketAddr, path: &str, body: &Bytes, count: usize) -> Result<Bytes, BenchError> {
    let host = address.to_string();
    let requests = async {
        let mut connection = connect(address).await?;
        let mut last = Bytes::new();
        for _ in 0..count {
            last = send(&mut connection, &host, path, body.clone()).await?.into_ok_body()?;
        }
        Ok(last)
    };
    requests.await.map_err(BenchError::file(format!("{address}{path}")))
}

/// Sends one GET, and fails unless the response is a 200 whose body contains `text`.
pub async fn expect_ok(address: SocketAddr, path: &str, text: &str) -> Result<(), BenchError> {
    match get(address, path).await {
        Ok(response) if response.is_ok_with(text) => Ok(()),
        Ok(response) => Err(BenchError::Other(format!("unexpected response from {address}{path}: {response:?}"))),
        Err(error) => Err(BenchError::Other(format!("failed to get {address}{path}: {error}"))),
    }
}

/// Retries a GET until it returns 200.
pub async fn until_ok(address: SocketAddr, path: &str) -> Result<(), BenchError> {
    until_ok_every(RETRY_INTERVAL, address, path).await
}

/// Like [`until_ok`], with `interval` between the attempts.
pub async fn until_ok_every(interval: Duration, address: SocketAddr, path: &str) -> Result<(), BenchError> {
    let mut last_error = None;
    let ok = async {
        while let Err(error) = expect_ok(address, path, "").await {
            last_error = Some(error.to_string());
            // Tokio's timers round up to a millisecond.
            let _ = tokio::task::spawn_blocking(move || std::thread::sleep(interval)).await;
        }
        Ok(())
    };
    let result = with_deadline(&format!("a 200 from {address}{path}"), ok).await;
    result.map_err(|error| error.with_details("last attempt", last_error.as_slice()))
}

/// Sends requests back to back on `connections` keep-alive connections for `duration`, and returns the requests per second.
///
/// `next_path` is called once per request. On success, every request has received a 200.
pub async fn run(
    address: SocketAddr,
    next_path: impl Fn() -> String,
    connections: usize,
    duration: Duration,
) -> Result<f64, BenchError> {
    let host = address.to_string();
    let started = Instant::now();
    let client = async || {
        let mut connection = connect(address).await.map_err(BenchError::file(&host))?;
        let mut requests = 0_u32;
        while started.elapsed() < duration {
            let path = next_path();
            let body = send(&mut connection, &host, &path, Bytes::new()).await.and_then(Response::into_ok_body);
            body.map_err(|error| BenchError::Other(format!("failed to get {address}{path}: {error}")))?;
            requests += 1;
        }
        Ok::<_, BenchError>(requests)
    };

    let clients: FuturesUnordered<_> = (0..connections).map(|_| client()).collect();
    let what = format!("responses from {address}");
    let counts: Vec<u32> = with_timeout(duration + DEADLINE, &what, clients.try_collect()).await?;
    Ok(f64::from(counts.into_iter().sum::<u32>()) / started.elapsed().as_secs_f64())
}
