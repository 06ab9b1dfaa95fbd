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

use crate::{cluster::with_deadline, error::BenchError};

type Connection = http1::SendRequest<Empty<Bytes>>;

async fn connect(address: SocketAddr) -> io::Result<Connection> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

async fn send(connection: &mut Connection, address: SocketAddr, path: &str) -> io::Result<u16> {
    let request = Request::get(path).header("host", address.to_string()).body(Empty::new());
    connection.ready().await.map_err(io::Error::other)?;
    let response = connection.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let code = response.status().as_u16();
    response.into_body().collect().await.map_err(io::Error::other)?;
    Ok(code)
}

/// Sends one GET on a new connection and returns the status code.
pub async fn get(address: SocketAddr, path: &str) -> io::Result<u16> {
    send(&mut connect(address).await?, address, path).await
}

/// Retries a GET until it returns 200.
pub async fn until_ok(address: SocketAddr, path: &str) -> Result<(), BenchError> {
    let ok = async {
        while !matches!(get(address, path).await, Ok(200)) {
            tokio::task::yield_now().await;
        }
        Ok(())
    };
    with_deadline(&format!("a 200 from {address}{path}"), ok).await
}

/// The result of a load run.
pub struct LoadResult {
    /// Successful requests per second.
    pub per_second: f64,
    /// Latency of each request.
    pub times: Vec<Duration>,
}

/// Requests `path` back to back on `connections` keep-alive connections for `duration`.
pub async fn run(
    address: SocketAddr,
    path: &'static str,
    connections: usize,
    duration: Duration,
) -> Result<LoadResult, BenchError> {
    let started = Instant::now();
    let clients = (0..connections).map(|_| {
        tokio::spawn(async move {
            let mut connection = connect(address).await?;
            let mut times = Vec::new();
            while started.elapsed() < duration {
                let before = Instant::now();
                let code = send(&mut connection, address, path).await?;
                if code != 200 {
                    return Err(io::Error::other(format!("unexpected status {code}")));
                }
                times.push(before.elapsed());
            }
            Ok(times)
        })
    });

    let mut times = Vec::new();
    for client in futures::future::join_all(clients).await {
        let client = client.map_err(|error| BenchError::Other(error.to_string()))?;
        times.extend(client.map_err(BenchError::file(address.to_string()))?);
    }
    Ok(LoadResult { per_second: times.len() as f64 / started.elapsed().as_secs_f64(), times })
}
