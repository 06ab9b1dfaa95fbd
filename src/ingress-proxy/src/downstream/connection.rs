//! Serves one client connection.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use hyper::{
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use tokio_rustls::TlsAcceptor;

use super::{
    Client, InFlight,
    activity::{Phase, Watchdog},
    stream::ClientStream,
    tls::ALPN_HTTP2,
};
use crate::{
    Stream,
    config::{MAX_HEAD_BYTES, MAX_STREAMS},
    proxy::{self, ProxyError},
    upstream,
};

/// How long a closing connection waits for the client to close too.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on each of hyper's buffers for a connection or a stream.
const MAX_BUFFER_BYTES: usize = 2 * MAX_HEAD_BYTES;

enum End {
    Closed(hyper::Result<()>),
    TimedOut(Phase),
}

/// The rarer protocols are boxed, so that an HTTP/1 connection's task stays small.
pub async fn serve(client: &Arc<Client>, socket: std::net::TcpStream) -> io::Result<()> {
    let socket = TcpStream::from_std(socket)?;
    socket.set_nodelay(true)?;

    let (stream, is_http2) = match &client.listener.tls {
        Some(acceptor) => Box::pin(handshake(client, acceptor, socket)).await?,
        None => (Stream::Tcp(socket), false),
    };
    let stream = ClientStream::new(stream, client.clone());
    if is_http2 { Box::pin(serve_http2(client, stream)).await } else { serve_http1(client, stream).await }
}

/// Returns the TLS session, and whether the client chose HTTP/2.
async fn handshake(client: &Client, acceptor: &TlsAcceptor, socket: TcpStream) -> io::Result<(Stream, bool)> {
    let stream = timeout(client.shared.limits.tls_handshake_timeout, acceptor.accept(socket)).await??;

    let (_, session) = stream.get_ref();
    if let Some(name) = session.server_name() {
        client.server_name.get_or_init(|| name.to_owned());
    }
    let is_http2 = session.alpn_protocol() == Some(ALPN_HTTP2);
    Ok((Stream::Other(Box::new(stream)), is_http2))
}

async fn serve_http1(client: &Arc<Client>, stream: ClientStream) -> io::Result<()> {
    let owner = client.clone();
    let service = service_fn(move |request| proxy::handle(InFlight::new(owner.clone()), request));
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);

    let end = drive(client, Pin::new(&mut connection), http1::Connection::graceful_shutdown).await;
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    let mut stream = io.into_inner();
    stream.unread = read_buf;

    let upgraded = client.upgraded.lock().take();
    let error = match (end, upgraded) {
        (End::Closed(Ok(())), Some(backend)) => return Box::pin(relay(client, stream, backend)).await,
        (End::Closed(Err(error)), _) if error.is_parse_version_h2() && !client.activity.has_served_request() => {
            return Box::pin(serve_http2(client, stream)).await;
        }
        (End::Closed(Err(_)), _) if stream.is_request_line_too_long() => Some(ProxyError::TargetTooLong),
        (End::TimedOut(Phase::Head), _) if client.activity.has_partial_head() => Some(ProxyError::RequestTimeout),
        (End::Closed(_) | End::TimedOut(_), _) => None,
    };
    timeout(LINGER_TIMEOUT, close(client, stream.inner, error)).await?
}

async fn serve_http2(client: &Arc<Client>, stream: ClientStream) -> io::Result<()> {
    client.activity.start_http2();
    let owner = client.clone();
    let service = service_fn(move |request| proxy::handle(InFlight::new(owner.clone()), request));
    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .max_send_buf_size(MAX_BUFFER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);

    loop {
        if let End::Closed(result) = drive(client, connection.as_mut(), http2::Connection::graceful_shutdown).await {
            return result.map_err(io::Error::other);
        }
        if client.activity.waiting_since().is_none() {
            return Err(io::ErrorKind::TimedOut.into());
        }

        // A request may cross the GOAWAY, and is then served to its end.
        connection.as_mut().graceful_shutdown();
        match timeout(LINGER_TIMEOUT, connection.as_mut()).await {
            Err(_) if client.activity.waiting_since().is_none() => {}
            result => return result?.map_err(io::Error::other),
        }
    }
}

/// Runs a hyper connection until it closes or times out.
async fn drive<C>(client: &Client, mut connection: Pin<&mut C>, graceful_shutdown: fn(Pin<&mut C>)) -> End
where
    C: Future<Output = hyper::Result<()>>,
{
    let mut watchdog = Watchdog::new(client);
    let mut is_draining = false;
    poll_fn(|cx| {
        if client.activity.poll_draining(cx).is_ready() && !is_draining {
            is_draining = true;
            graceful_shutdown(connection.as_mut());
        }
        match connection.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(End::Closed(result)),
            Poll::Pending => watchdog.poll(cx).map(End::TimedOut),
        }
    })
    .await
}

/// Relays an upgraded connection, such as a WebSocket, until either side closes or the listener is removed.
async fn relay(
    client: &Arc<Client>,
    mut stream: ClientStream,
    mut backend: Box<upstream::http1::Connection>,
) -> io::Result<()> {
    let _in_flight = InFlight::new(client.clone());
    let relay = async {
        stream.write_all(&backend.input).await?;
        stream.flush().await?;
        net_utils::relay(stream, &mut backend.stream).await
    };
    tokio::select! {
        result = relay => result,
        () = client.activity.draining() => Ok(()),
    }
}

/// Sends a last response, and discards input until the client closes. Closing a socket with unread input would reset the connection,
/// and the client could lose the response.
async fn close(client: &Client, mut stream: Stream, error: Option<ProxyError>) -> io::Result<()> {
    if let Some(error) = error {
        client.shared.metrics.count_response(error.status());
        stream.write_all(error.encode().as_bytes()).await?;
    }
    // hyper has usually shut the stream down already.
    let _ = stream.shutdown().await;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
