//! Opens HTTP/1.1 and HTTP/2 connections, directly or through a proxy, and sends requests on them.

use std::{sync::Arc, time::Duration};

use http::{
    HeaderValue, Request, Response, Uri,
    header::{HOST, PROXY_AUTHORIZATION},
};
use hyper::{
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::{client::proxy::matcher::Intercept, rt::TokioIo};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;
use wasm_capabilities::ExplainedStream;
use wasmtime_wasi_http::{Error, WasiBody};

use super::{error, executor::ConnectionExecutor, proxy};
use crate::network::{
    PodNetwork,
    local_calls::{self, Caller, Socket, SocketIo},
    tls::ProfileId,
};

/// Flow-control windows, which bound the response data that is buffered for a guest that does not read.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 256 << 10;
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(super) type Stream = Box<dyn Io>;

/// Requests with the same origin can share a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Origin {
    transport: Transport,
    pub host: String,
    port: u16,
    pub tls_profile: ProfileId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Http1,
    H2c,
    Tls,
}

impl Origin {
    pub fn new(uri: &Uri, requires_http2: bool) -> Result<Self, Error> {
        let (transport, default_port) = match uri.scheme_str() {
            Some("https") => (Transport::Tls, 443),
            Some("http") if requires_http2 => (Transport::H2c, 80),
            Some("http") => (Transport::Http1, 80),
            _ => return Err(Error::HttpRequestUriInvalid),
        };
        let host = uri.host().ok_or(Error::HttpRequestUriInvalid)?.to_ascii_lowercase();
        Ok(Self { transport, host, port: uri.port_u16().unwrap_or(default_port), tls_profile: ProfileId::default() })
    }

    pub fn uri(&self) -> Result<Uri, Error> {
        let scheme = if self.transport == Transport::Tls { "https" } else { "http" };
        format!("{scheme}://{}:{}/", self.host, self.port).parse().map_err(|_| Error::HttpRequestUriInvalid)
    }
}

pub(super) struct Connection {
    pub protocol: Protocol,
    /// Set if the connection may move to memory.
    pub caller: Option<Arc<Caller>>,
}

pub(super) enum Protocol {
    Http1 {
        sender: http1::SendRequest<WasiBody>,
        /// Set if the peer is a forward proxy and not the origin.
        proxy: Option<Box<Intercept>>,
        _driver: AbortOnDropHandle<()>,
    },
    /// The connection closes when all senders and streams are dropped.
    Http2(http2::SendRequest<WasiBody>),
}

pub(super) struct SendError {
    pub error: Error,
    /// The request, if none of it was written.
    pub unsent: Option<Request<WasiBody>>,
}

impl Connection {
    pub async fn open(network: &PodNetwork, origin: &Origin) -> Result<Self, Error> {
        let permit = network.socket_limit.acquire().map_err(|_| Error::ConnectionLimitReached)?;
        let executor = ConnectionExecutor::new(permit, network.http.shutdown.clone());

        let (stream, caller) = match network.http.proxies.select(origin)? {
            None if origin.transport == Transport::Tls => (connect_tcp(network, origin).await?, None),
            None => connect_cleartext(network, origin).await?,
            Some(proxy) => {
                let stream = connect_to_proxy(network, &proxy).await?;
                if origin.transport == Transport::Http1 {
                    let protocol = Protocol::http1(stream, executor, Some(Box::new(proxy))).await?;
                    return Ok(Self { protocol, caller: None });
                }
                (proxy::tunnel(stream, &proxy, origin.uri()?).await?, None)
            }
        };

        let protocol = match origin.transport {
            Transport::Http1 => Protocol::http1(stream, executor, None).await?,
            Transport::H2c => Protocol::http2(stream, executor).await?,
            Transport::Tls => {
                let stream = connect_tls(network, stream, origin, &["h2", "http/1.1"]).await?;
                if stream.alpn_protocol() == Some(b"h2") {
                    Protocol::http2(Box::new(stream), executor).await?
                } else {
                    Protocol::http1(Box::new(stream), executor, None).await?
                }
            }
        };
        Ok(Self { protocol, caller })
    }

    /// Returns another handle to a multiplexed connection.
    pub fn share(&self) -> Option<Self> {
        match &self.protocol {
            Protocol::Http1 { .. } => None,
            Protocol::Http2(sender) => {
                Some(Self { protocol: Protocol::Http2(sender.clone()), caller: self.caller.clone() })
            }
        }
    }

    pub fn is_closed(&self) -> bool {
        match &self.protocol {
            Protocol::Http1 { sender, .. } => sender.is_closed(),
            Protocol::Http2(sender) => sender.is_closed(),
        }
    }

    /// Sends a request with an absolute URI, and waits up to `timeout` for the response head.
    pub async fn send(
        &mut self,
        mut request: Request<WasiBody>,
        timeout: Duration,
    ) -> Result<Response<Incoming>, Box<SendError>> {
        let uri = request.uri().clone();
        let result = match &mut self.protocol {
            Protocol::Http1 { sender, proxy, .. } => {
                set_http1_target(&mut request, proxy.as_deref());
                tokio::time::timeout(timeout, sender.try_send_request(request)).await
            }
            Protocol::Http2(sender) => {
                // `:authority` replaces it, and some servers reject a request that has both.
                request.headers_mut().remove(HOST);
                tokio::time::timeout(timeout, sender.try_send_request(request)).await
            }
        };

        let result = result.map_err(|_| Box::new(SendError { error: Error::ConnectionReadTimeout, unsent: None }))?;
        let mut response = result.map_err(|mut failure| {
            let mut unsent = failure.take_message();
            if let Some(request) = &mut unsent {
                *request.uri_mut() = uri;
            }
            Box::new(SendError { error: error::from_hyper(failure.into_error()), unsent })
        })?;

        local_calls::take_offer(response.headers_mut(), self.caller.as_deref());
        Ok(response)
    }
}

impl Protocol {
    async fn http1(stream: Stream, executor: ConnectionExecutor, proxy: Option<Box<Intercept>>) -> Result<Self, Error> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(error::from_hyper)?;
        Ok(Self::Http1 { sender, proxy, _driver: AbortOnDropHandle::new(executor.spawn(connection)) })
    }

    async fn http2(stream: Stream, executor: ConnectionExecutor) -> Result<Self, Error> {
        let mut builder = http2::Builder::new(executor.clone());
        builder
            .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES);

        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(error::from_hyper)?;
        executor.spawn(connection);
        Ok(Self::Http2(sender))
    }
}

/// Sets `Host` and the request target: absolute-form for a proxy, and origin-form otherwise (RFC 9112, section 3.2).
fn set_http1_target(request: &mut Request<WasiBody>, proxy: Option<&Intercept>) {
    if let Some(Ok(host)) = request.uri().authority().map(|authority| HeaderValue::from_str(authority.as_str())) {
        request.headers_mut().entry(HOST).or_insert(host);
    }

    match proxy {
        Some(proxy) => {
            request.headers_mut().extend(proxy.basic_auth().map(|value| (PROXY_AUTHORIZATION, value.clone())))
        }
        None => {
            // An empty path displays as `/` only while the URI has a scheme.
            let target = request.uri().path_and_query().filter(|target| target.as_str() != "/");
            *request.uri_mut() = target.cloned().map(Uri::from).unwrap_or_default();
        }
    }
}

async fn connect_tcp(network: &PodNetwork, origin: &Origin) -> Result<Stream, Error> {
    Ok(Box::new(network.resolve_and_connect(&origin.host, origin.port).await.map_err(error::from_connect)?))
}

/// Connects directly to an origin that may be an HTTP component of this process.
async fn connect_cleartext(network: &PodNetwork, origin: &Origin) -> Result<(Stream, Option<Arc<Caller>>), Error> {
    let tcp = network.resolve_and_connect(&origin.host, origin.port).await.map_err(error::from_connect)?;
    let local = tcp.local_addr().map_err(|error| error::from_io(&error))?;

    let socket = Socket::new(tcp);
    let caller = network.http.local_calls.as_ref().map(|calls| Arc::new(calls.register(&socket, local)));
    Ok((Box::new(SocketIo(socket)), caller))
}

async fn connect_to_proxy(network: &PodNetwork, proxy: &Intercept) -> Result<Stream, Error> {
    let mut origin = Origin::new(proxy.uri(), false)?;
    let stream = connect_tcp(network, &origin).await?;
    if origin.transport != Transport::Tls {
        return Ok(stream);
    }
    origin.tls_profile = network.tls.select(None, &origin.host);
    Ok(Box::new(connect_tls(network, stream, &origin, &[]).await?))
}

async fn connect_tls(
    network: &PodNetwork,
    stream: Stream,
    origin: &Origin,
    alpn: &[&str],
) -> Result<ExplainedStream<Stream>, Error> {
    let host = origin.host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(|_| Error::HttpRequestUriInvalid)?;
    network.tls.connect(origin.tls_profile, name, alpn, stream).await.map_err(|error| error::from_io(&error))
}
