//! Client for kubelets, and through them for Pods: HTTPS with a client certificate, one connection per request, and
//! support for upgrades.

use std::{io::ErrorKind, sync::Arc};

use apimachinery::{addresses::is_cluster_address, status::Status};
use axum::body::Body;
use cluster_network::node::KUBELET_IP_ANNOTATION;
use http::{Method, Request, Response, StatusCode, Uri, Version, header};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use crate::{core::Core, fail, keys};

/// Default kubelet port, used if the Node does not report one.
const DEFAULT_PORT: u16 = 10250;

/// Opens connections to kubelets.
#[derive(Clone)]
pub struct KubeletClient {
    tls: Option<TlsConnector>,
}

impl std::fmt::Debug for KubeletClient {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("KubeletClient").field("tls", &self.tls.is_some()).finish()
    }
}

/// The address of a node's kubelet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Node name, for error messages.
    pub node: String,
    /// The node's IP or host name.
    pub host: String,
    /// The IP of the kubelet API, if it does not listen on `host`.
    pub kubelet_ip: Option<String>,
    /// Port of the kubelet API.
    pub port: u16,
}

impl KubeletClient {
    /// Creates a client. Without `tls`, every request fails with 503.
    pub fn new(tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        Self { tls: tls.map(TlsConnector::from) }
    }

    /// Sends `request`, whose URI must be a path. If the kubelet accepts an upgrade, it is available in the response's
    /// extensions.
    ///
    /// # Errors
    /// Returns 502 if the kubelet is unreachable, and 503 if there is no client certificate.
    pub async fn send(
        &self,
        location: &Location,
        mut request: Request<Body>,
    ) -> Result<Response<hyper::body::Incoming>, Box<Status>> {
        let unreachable = |msg: String| -> Box<Status> {
            let message = format!(
                "error trying to reach the kubelet of node {:?} at {}:{}: {msg}",
                location.node, location.host, location.port
            );
            Box::new(fail::status(502, "BadGateway", message, None))
        };

        let Some(tls) = &self.tls else {
            return Err(fail::unavailable("this API server has no kubelet client certificate").into());
        };
        let tcp = TcpStream::connect((location.kubelet_ip.as_deref().unwrap_or(&location.host), location.port))
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let _ = tcp.set_nodelay(true);
        let name = ServerName::try_from(location.host.clone()).map_err(|error| unreachable(error.to_string()))?;
        let stream = tls.connect(name, tcp).await.map_err(|error| unreachable(error.to_string()))?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(error.to_string()))?;
        tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "kubelet connection failed");
            }
        });

        *request.version_mut() = Version::HTTP_11;
        if let Ok(host) = format!("{}:{}", location.host, location.port).parse() {
            request.headers_mut().insert(header::HOST, host);
        }
        sender.send_request(request).await.map_err(|error| unreachable(error.to_string()))
    }
}

/// A byte stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The target of a proxy, webhook or aggregation connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// IP or host name.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// The Pod's node, if the backend is a Pod.
    pub node: Option<String>,
}

/// Connects to a backend. A loopback Pod IP is only valid on the Pod's own node, so it is tunnelled through that node's
/// kubelet.
///
/// # Errors
/// Returns the connection error as a message.
pub async fn dial(core: &Core, backend: &Backend) -> Result<Box<dyn Stream>, String> {
    let Backend { host, port, node } = backend;
    let is_loopback = host.parse().is_ok_and(is_cluster_address);
    let Some(node) = node.as_ref().filter(|_| is_loopback) else {
        let stream = TcpStream::connect((host.as_str(), *port)).await.map_err(|error| dial_error(&error))?;
        return Ok(Box::new(stream));
    };

    let status = |status: Box<Status>| status.message;
    let location = locate(core, node).map_err(status)?;
    let connect = request(Method::CONNECT, &format!("{host}:{port}")).map_err(status)?;
    let response = core.kubelets.send(&location, connect).await.map_err(status)?;
    if !response.status().is_success() {
        let msg = response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes();
        return Err(String::from_utf8_lossy(&msg).into_owned());
    }

    let stream = hyper::upgrade::on(response).await.map_err(|error| error.to_string())?;
    Ok(Box::new(TokioIo::new(stream)))
}

/// Formats a connection error like Go's dialer.
fn dial_error(error: &std::io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        _ => error.to_string(),
    }
}

/// Looks up a kubelet's address in its Node's status.
///
/// # Errors
/// Returns 404 if the Node does not exist, and 500 if it has no address.
pub fn locate(core: &Core, node: &str) -> Result<Location, Box<Status>> {
    let entry = core.cacher.resource("", "nodes").and_then(|nodes| nodes.get(&keys::object("", node)));
    let object = entry.ok_or_else(|| Box::new(fail::not_found("", "nodes", node)))?.object();
    let addresses = object.pointer("/status/addresses").and_then(Value::as_array);
    let address = |kind: &str| {
        addresses
            .into_iter()
            .flatten()
            .find(|address| address["type"] == kind)
            .and_then(|address| address["address"].as_str())
    };
    let host = ["InternalIP", "Hostname", "ExternalIP"].into_iter().find_map(address);
    let host = host.ok_or_else(|| {
        Box::new(fail::internal(format!("no preferred addresses found; known addresses of node {node:?}: []")))
    })?;
    let port = object.pointer("/status/daemonEndpoints/kubeletEndpoint/Port").and_then(Value::as_u64);
    let port = port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0).unwrap_or(DEFAULT_PORT);
    let kubelet_ip = object["metadata"]["annotations"][KUBELET_IP_ANNOTATION].as_str().map(str::to_owned);
    Ok(Location { node: node.to_owned(), host: host.to_owned(), kubelet_ip, port })
}

/// Builds a kubelet request with an empty body.
///
/// # Errors
/// Returns 400 if `path_and_query` is not a valid URI.
pub fn request(method: Method, path_and_query: &str) -> Result<Request<Body>, Box<Status>> {
    let uri: Uri =
        path_and_query.parse().map_err(|error| Box::new(fail::bad_request(format!("invalid path: {error}"))))?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    Ok(request)
}

/// Returns whether the response is `101 Switching Protocols`.
pub fn is_switching_protocols(response: &Response<hyper::body::Incoming>) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS
}
