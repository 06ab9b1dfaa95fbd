//! The HTTP client behind a container's outgoing requests.
//!
//! HTTPS negotiates HTTP/2 by ALPN. Cleartext uses HTTP/1.1, except for gRPC, which uses HTTP/2 with prior knowledge (h2c).
//!
//! A server may close a pooled connection at any time. A request that fails for this reason is retried on a new connection if it
//! was never written, or if it has a safe method and no body.

mod body;
mod connection;
mod error;
mod executor;
mod pool;
mod proxy;

use std::{sync::Arc, time::Duration};

use http::{
    HeaderValue, Method, Request, Response,
    header::{CONTENT_LENGTH, CONTENT_TYPE, TE},
};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody};

use self::{
    body::TimeoutBody,
    connection::{Connection, Origin},
    pool::Pool,
    proxy::Proxies,
};
use super::{PodNetwork, local_calls::LocalCalls};

const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const READ_TIMEOUT_DEFAULT: Duration = Duration::from_secs(600);

type IoFuture = Box<dyn Future<Output = Result<(), Error>> + Send>;

/// The HTTP client state of one container.
pub(super) struct HttpClient {
    proxies: Proxies,
    pool: Arc<Pool>,
    local_calls: Option<Arc<LocalCalls>>,
    /// Closes all connections.
    shutdown: CancellationToken,
}

impl HttpClient {
    pub fn new(env: &[(String, String)], local_calls: Option<Arc<LocalCalls>>) -> Self {
        Self { proxies: Proxies::from_env(env), pool: Arc::default(), local_calls, shutdown: CancellationToken::new() }
    }
}

impl Drop for HttpClient {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl PodNetwork {
    /// Implements `WasiHttpHooks::send_request`. Connections run on tasks of their own, so the returned I/O future is complete.
    /// `component` is the ID of the calling Spin component.
    pub async fn send_request(
        self: Arc<Self>,
        mut request: Request<WasiBody>,
        options: RequestOptions,
        component: Option<Arc<str>>,
    ) -> Result<(Response<WasiBody>, IoFuture), Error> {
        let is_grpc = is_grpc(&request);
        if is_grpc {
            // gRPC requires this header, but SDKs omit it because other hosts forbid it.
            request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        }
        discard_undeclared_body(&mut request);

        let mut origin = Origin::new(request.uri(), is_grpc)?;
        origin.tls_profile = self.tls.select(component.as_deref(), &origin.host);
        let response = self.send_with_retry(&origin, request, options).await?;

        let between_bytes = options.between_bytes_timeout.unwrap_or(READ_TIMEOUT_DEFAULT);
        let response = response.map(|body| TimeoutBody::new(body, between_bytes).boxed_unsync());
        Ok((response, Box::new(std::future::ready(Ok(())))))
    }

    async fn send_with_retry(
        &self,
        origin: &Origin,
        mut request: Request<WasiBody>,
        options: RequestOptions,
    ) -> Result<Response<Incoming>, Error> {
        let pool = &self.http.pool;
        let first_byte = options.first_byte_timeout.unwrap_or(READ_TIMEOUT_DEFAULT);

        if let Some(mut connection) = pool.checkout(origin) {
            let replay = clone_if_replayable(&request);
            match connection.send(request, first_byte).await {
                Ok(response) => {
                    pool.checkin(origin, connection);
                    return Ok(response);
                }
                Err(failure) => {
                    let is_stale = matches!(failure.error, Error::ConnectionTerminated | Error::HttpResponseIncomplete);
                    request = failure.unsent.or(replay.filter(|_| is_stale)).ok_or(failure.error)?;
                }
            }
        }

        let connect_timeout = options.connect_timeout.unwrap_or(CONNECT_TIMEOUT_DEFAULT);
        let connecting = timeout(connect_timeout, Connection::open(self, origin));
        let mut connection = connecting.await.map_err(|_| Error::ConnectionTimeout)??;
        if let Some(shared) = connection.share() {
            pool.checkin(origin, shared);
        }

        let response = connection.send(request, first_byte).await.map_err(|failure| failure.error)?;
        pool.checkin(origin, connection);
        Ok(response)
    }
}

/// gRPC-Web does not count: it exists for servers without HTTP/2.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let suffix = content_type.and_then(|value| value.strip_prefix(b"application/grpc"));
    suffix.is_some_and(|suffix| matches!(suffix.first(), None | Some(b'+' | b';')))
}

/// SDKs attach a body stream to every request. hyper does not send that of a GET or HEAD of unknown length over HTTP/1.1.
/// Discarding it here gives HTTP/2 the same behaviour and makes the request replayable.
fn discard_undeclared_body(request: &mut Request<WasiBody>) {
    let has_length = request.headers().contains_key(CONTENT_LENGTH) || request.body().size_hint().exact().is_some();
    if matches!(*request.method(), Method::GET | Method::HEAD) && !has_length {
        *request.body_mut() = WasiBody::default();
    }
}

fn clone_if_replayable(request: &Request<WasiBody>) -> Option<Request<WasiBody>> {
    (request.method().is_safe() && request.body().is_end_stream()).then(|| {
        let mut clone = Request::new(WasiBody::default());
        *clone.method_mut() = request.method().clone();
        *clone.uri_mut() = request.uri().clone();
        *clone.headers_mut() = request.headers().clone();
        clone
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_is_detected_by_content_type() {
        let cases = [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc-web+proto", false),
            ("application/json", false),
        ];
        for (content_type, expected) in cases {
            let request = Request::builder().header(CONTENT_TYPE, content_type).body(()).expect("a request");

            assert_eq!(is_grpc(&request), expected, "{content_type}");
        }
    }
}
