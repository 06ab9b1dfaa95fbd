//! Backend servers.

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};
use tokio_util::sync::CancellationToken;

use crate::Io;

pub struct Backend {
    pub address: SocketAddr,
    accepted: Arc<AtomicUsize>,
}

impl Backend {
    /// Runs `serve` on every connection.
    pub async fn raw<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let backend = Self { address: listener.local_addr().expect("bound"), accepted: Arc::default() };
        let accepted = backend.accepted.clone();
        tokio::spawn(net_utils::accept(listener, move |socket, _| {
            accepted.fetch_add(1, Ordering::SeqCst);
            socket.set_nodelay(true).expect("set option");
            tokio::spawn(serve(socket));
        }));
        backend
    }

    /// Serves HTTP/1 and h2c with [`echo`].
    pub async fn echo(name: &'static str) -> Self {
        Self::raw(move |socket| serve_echo(name, socket, CancellationToken::new())).await
    }

    /// Reads one request's head, sends `response` and closes.
    pub async fn replying(response: &'static str) -> Self {
        Self::raw(move |mut socket| async move {
            read_head(&mut socket).await;
            socket.write_all(response.as_bytes()).await.expect("write");
        })
        .await
    }

    /// Sends `response` after a request's head, and then neither reads nor writes.
    pub async fn hanging_after(response: &'static str) -> Self {
        Self::raw(move |mut socket| async move {
            read_head(&mut socket).await;
            socket.write_all(response.as_bytes()).await.expect("write");
            std::future::pending().await
        })
        .await
    }

    pub fn connections(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }
}

/// A reserved port that refuses connections.
pub fn refusing() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("bind");
    let address = socket.local_addr().expect("bound");
    (socket, address)
}

pub async fn read_head(socket: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n")
        && let Ok(byte) = socket.read_u8().await
    {
        head.push(byte);
    }
    String::from_utf8(head).expect("UTF-8")
}

/// Serves a connection, and shuts it down gracefully at `stop`.
pub fn serve_echo(name: &'static str, stream: impl Io + 'static, stop: CancellationToken) -> BoxFuture<'static, ()> {
    let name = HeaderValue::from_static(name);
    let service = service_fn(move |request| echo(name.clone(), request));
    let builder = auto::Builder::new(TokioExecutor::new());
    let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service).into_owned());
    Box::pin(async move {
        if stop.run_until_cancelled(connection.as_mut()).await.is_none() {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    })
}

/// `/stream` returns the body as it arrives. Other paths return it when it is complete, and `/slow` a little later. Response headers
/// describe the request: `name`, `target`, `version`, and `got-NAME` for each of its headers.
async fn echo(
    name: HeaderValue,
    request: Request<Incoming>,
) -> Result<Response<BoxBody<Bytes, hyper::Error>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let mut response = Response::builder()
        .header("name", name)
        .header("target", head.uri.to_string())
        .header("version", format!("{:?}", head.version));
    for (name, value) in &head.headers {
        response = response.header(format!("got-{name}"), value);
    }

    if head.uri.path() == "/slow" {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let body = match head.uri.path() {
        "/stream" => body.boxed(),
        _ => Full::new(body.collect().await?.to_bytes()).map_err(|never: Infallible| match never {}).boxed(),
    };
    Ok(response.body(body).expect("valid response"))
}
