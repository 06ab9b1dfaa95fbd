//! HTTP load generation: polling until a server responds, and sustained concurrent requests.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use http_body_util::{BodyExt, Empty};
use hyper::{Request, body::Bytes, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::{deadline::with_deadline, error::BenchError};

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
}

type Connection = http1::SendRequest<Empty<Bytes>>;

async fn connect(address: SocketAddr) -> io::Result<Connection> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn send(connection: &mut Connection, host: &str, path: &str) -> io::Result<Response> {
    let request = Request::get(path).header("host", host).body(Empty::new());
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
    send(&mut connect(address).await?, host, path).await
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

/// Requests `path` back to back on `connections` keep-alive connections for `duration`, and returns the requests per second.
pub async fn run(
    address: SocketAddr,
    path: &'static str,
    connections: usize,
    duration: Duration,
) -> Result<f64, BenchError> {
    let started = Instant::now();
    let clients = (0..connections).map(|_| {
        tokio::spawn(async move {
            let mut connection = connect(address).await?;
            let host = address.to_string();
            let mut requests = 0_u32;
            while started.elapsed() < duration {
                let status = send(&mut connection, &host, path).await?.status;
                if status != 200 {
                    return Err(io::Error::other(format!("unexpected status {status}")));
                }
                requests += 1;
            }
            Ok(requests)
        })
    });

    let clients =
        async { futures::future::try_join_all(clients).await.map_err(|error| BenchError::Other(error.to_string())) };
    let counts = with_deadline(&format!("responses from {address}{path}"), clients).await?;
    let requests: u32 = counts.into_iter().sum::<io::Result<_>>().map_err(BenchError::file(address.to_string()))?;
    Ok(f64::from(requests) / started.elapsed().as_secs_f64())
}
