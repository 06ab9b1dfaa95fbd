//! One client connection, over HTTP/1 or HTTP/2.

use std::{
    convert::Infallible,
    io::{self, IoSlice},
    net::{Ipv4Addr, SocketAddr},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use http::{Method, StatusCode, Uri, header};
use http_body_util::BodyExt;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{Request, Response, full_body, probe::is_probe, server::HttpServer, text_response};

/// How long a connection stays open for its last bytes after the container has exited.
const LINGER: Duration = Duration::from_secs(5);
/// A FIN means either that the client is gone or that it has finished sending. It gets this long to receive its response.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the body that a guest writes in response to `HEAD` is read and discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `stream` until it closes. Dropping the connection cancels its requests.
pub(super) async fn serve(server: Arc<HttpServer>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let unspecified = |_| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let (local, client) =
        (stream.local_addr().unwrap_or_else(unspecified), stream.peer_addr().unwrap_or_else(unspecified));
    let stream = Arc::new(stream);
    let context = server.context.clone();

    let service = service_fn(move |request: http::Request<Incoming>| {
        let (server, request) = (server.clone(), request.map(|body| body.map_err(Into::into).boxed_unsync()));
        async move { Ok::<_, Infallible>(respond(&server, request, local, client).await) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).half_close(true);
    builder.http2().timer(TokioTimer::new());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(SharedStream(stream.clone())), service));

    let mut client_gone = pin!(async {
        // This interest also reports a closed read half, but unlike `READABLE` it ignores unread data.
        let _ = stream.ready(Interest::PRIORITY).await;
        sleep(HALF_CLOSE_TIMEOUT).await;
    });
    let mut container_gone = pin!(async {
        context.kill.cancelled().await;
        sleep(LINGER).await;
    });

    let mut is_draining = false;
    loop {
        tokio::select! {
            result = &mut connection => {
                return result.unwrap_or_else(|error| tracing::debug!(%error, "connection failed"));
            }
            () = context.drain.cancelled(), if !is_draining => {
                is_draining = true;
                connection.as_mut().graceful_shutdown();
            }
            () = &mut client_gone => return,
            () = &mut container_gone => return,
        }
    }
}

/// Handles a request that `client` sent to `local`.
pub(super) async fn respond(
    server: &HttpServer,
    mut request: Request,
    local: SocketAddr,
    client: SocketAddr,
) -> Response {
    if !is_probe(&request) {
        server.context.count_request();
    }

    let Some(uri) = absolute_uri(&request, local) else {
        return text_response(StatusCode::BAD_REQUEST, "invalid Host header\n");
    };
    *request.uri_mut() = uri;

    let is_head = request.method() == Method::HEAD;
    let response = server.handle(request, client).await;
    if !is_head {
        return response;
    }

    // hyper would drop the body, and many frameworks trap when a write fails.
    response.map(|mut body| {
        tokio::spawn(timeout(DISCARD_TIMEOUT, async move { while let Some(Ok(_)) = body.frame().await {} }));
        full_body("")
    })
}

/// Completes the request's target with a scheme and an authority. WASI hides the `Host` header from the guest.
fn absolute_uri<B>(request: &http::Request<B>, local: SocketAddr) -> Option<Uri> {
    let authority = match (request.uri().authority(), request.headers().get(header::HOST)) {
        (Some(authority), _) => authority.clone(),
        (None, Some(host)) if !host.is_empty() => host.as_bytes().try_into().ok()?,
        (None, _) => local.to_string().parse().ok()?,
    };

    let path = request.uri().path_and_query().cloned().unwrap_or_else(|| http::uri::PathAndQuery::from_static("/"));
    Uri::builder().scheme(http::uri::Scheme::HTTP).authority(authority).path_and_query(path).build().ok()
}

/// A stream that hyper owns while [`serve`] watches it for a disconnect.
struct SharedStream(Arc<TcpStream>);

/// Retries `operation` whenever `poll_ready` reports readiness.
fn poll_io<T>(
    mut poll_ready: impl FnMut() -> Poll<io::Result<()>>,
    mut operation: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        ready!(poll_ready())?;
        match operation() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return Poll::Ready(result),
        }
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        poll_io(|| self.0.poll_read_ready(context), || self.0.try_read_buf(buffer).map(|_| ()))
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        poll_io(|| self.0.poll_write_ready(context), || self.0.try_write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(rustix::net::shutdown(&*self.0, rustix::net::Shutdown::Write)?))
    }
}
