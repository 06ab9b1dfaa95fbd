//! Client for kubelets, and through them for Pods: HTTPS with a client certificate, one connection per request, and
//! support for upgrades.
//!
//! A kubelet is dialled directly. One behind NAT is reached through its node's [reverse tunnel](reverse_tunnel).

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use apimachinery::{addresses::is_cluster_address, status::Status};
use axum::body::Body;
use cluster_network::{blocks, node::KUBELET_IP_ANNOTATION, node_ips};
use http::{Method, Request, Response, StatusCode, Uri, Version, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use net_utils::{http1, keepalive::MonitoredStream, with_fallback};
use reverse_tunnel::{Stream, Tunnels};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    core::{Config, Core},
    fail, keys,
};

/// Default kubelet port, used if the Node does not report one.
const DEFAULT_PORT: u16 = 10250;
/// The kernel would retry a SYN to a dead host for about two minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

type KubeletStream = TlsStream<Box<dyn Stream>>;

/// Opens connections to kubelets.
#[derive(Clone)]
pub struct KubeletClient {
    tls: Option<TlsConnector>,
    tunnels: Arc<Tunnels>,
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

impl Location {
    /// Returns `None` if the Node `object` has no address.
    fn of(node: &str, object: &Value) -> Option<Self> {
        let addresses = object.pointer("/status/addresses")?.as_array()?;
        let address = |kind: &str| addresses.iter().find(|address| address["type"] == kind)?["address"].as_str();
        let annotated = object["metadata"]["annotations"][node_ips::ANNOTATION].as_str();
        let annotated = annotated.and_then(|ips| node_ips::split(ips).next());
        let host = annotated.or_else(|| ["InternalIP", "Hostname", "ExternalIP"].into_iter().find_map(address))?;

        let port = object.pointer("/status/daemonEndpoints/kubeletEndpoint/Port").and_then(Value::as_u64);
        let port = port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0).unwrap_or(DEFAULT_PORT);
        let kubelet_ip = object["metadata"]["annotations"][KUBELET_IP_ANNOTATION].as_str().map(str::to_owned);
        Some(Self { node: node.to_owned(), host: host.to_owned(), kubelet_ip, port })
    }

    /// The name in the node's certificates.
    fn user(&self) -> String {
        format!("system:node:{}", self.node)
    }
}

impl KubeletClient {
    /// Creates a client. Without [`Config::kubelet_tls`], every request fails with 503.
    pub fn new(config: &Config) -> Self {
        Self { tls: config.kubelet_tls.clone().map(TlsConnector::from), tunnels: config.tunnels.clone() }
    }

    /// Sends `request`, whose URI must be a path. If the kubelet accepts an upgrade, it is available in the response's
    /// extensions.
    ///
    /// # Errors
    /// Returns 502 if the kubelet is unreachable, and 503 if there is no client certificate.
    pub async fn send(
        &self,
        location: &Location,
        request: Request<Body>,
    ) -> Result<Response<hyper::body::Incoming>, Box<Status>> {
        let unreachable = |msg: String| -> Box<Status> {
            let message = format!(
                "error trying to reach the kubelet of node {:?} at {}:{}: {msg}",
                location.node, location.host, location.port
            );
            Box::new(fail::status(502, "BadGateway", message, None))
        };

        let Some(tls) = &self.tls else {
            return Err(Status::service_unavailable("this API server has no kubelet client certificate").into());
        };
        // Boxed, because the attempts are large and every request's future would hold them.
        let stream = Box::pin(self.connect(tls, location)).await.map_err(|error| unreachable(error.to_string()))?;
        exchange(stream, location, request).await.map_err(|error| unreachable(error.to_string()))
    }

    /// Connects on whichever path works first. If none does, returns the error of the direct path.
    async fn connect(&self, tls: &TlsConnector, location: &Location) -> io::Result<KubeletStream> {
        let tunnelled = async {
            let transport = self.tunnels.open(&location.user()).await?;
            timeout(CONNECT_TIMEOUT, handshake(tls, transport, location)).await?
        };

        let connected = with_fallback(connect_directly(tls, location), tunnelled).await;
        connected.map_err(|(direct, tunnelled)| {
            tracing::debug!(node = location.node, %direct, %tunnelled, "failed to reach a kubelet");
            direct
        })
    }
}

async fn connect_directly(tls: &TlsConnector, location: &Location) -> io::Result<KubeletStream> {
    let transport = connect_host(location.kubelet_ip.as_deref().unwrap_or(&location.host), location.port).await?;
    handshake(tls, transport, location).await
}

/// Opens a connection that fails once `host` is dead.
async fn connect_host(host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
    let tcp = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await??;
    let _ = tcp.set_nodelay(true);
    Ok(Box::new(MonitoredStream::new(tcp)?))
}

/// Also checks the node's name. Nodes behind different NATs can have the same IP.
async fn handshake(tls: &TlsConnector, transport: Box<dyn Stream>, location: &Location) -> io::Result<KubeletStream> {
    let stream = tls.connect(ServerName::try_from(location.host.clone()).map_err(io::Error::other)?, transport).await?;
    let common_name = || {
        let (_, certificate) = X509Certificate::from_der(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
        certificate.subject().iter_common_name().last()?.as_str().ok().map(str::to_owned)
    };

    let subject = common_name().unwrap_or_default();
    if subject != location.user() {
        return Err(io::Error::other(format!("the certificate belongs to {subject:?}")));
    }
    Ok(stream)
}

async fn exchange(
    stream: KubeletStream,
    location: &Location,
    mut request: Request<Body>,
) -> io::Result<Response<hyper::body::Incoming>> {
    *request.version_mut() = Version::HTTP_11;
    if let Ok(host) = format!("{}:{}", location.host, location.port).parse() {
        request.headers_mut().insert(header::HOST, host);
    }
    http1::send(stream, request).await.map_err(io::Error::other)
}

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

/// The reason that a backend is unreachable.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// A direct connection failed.
    #[error("{}", dial_error(.0))]
    Connect(#[from] io::Error),
    /// The tunnel request did not reach the kubelet of the Pod's node.
    #[error(transparent)]
    KubeletUnreachable(#[from] Box<Status>),
    /// The kubelet responded to `CONNECT` with an error.
    #[error("{body}")]
    TunnelRejected {
        /// The kubelet's explanation.
        body: String,
    },
    /// The connection to the kubelet failed before it became a tunnel.
    #[error(transparent)]
    Tunnel(#[from] hyper::Error),
}

/// Connects to a backend. A server need not be a node, and so may have no route to Pod IPs. They are tunnelled through
/// the kubelet of the Pod's node.
pub async fn dial(core: &Core, backend: &Backend) -> Result<Box<dyn Stream>, DialError> {
    let Backend { host, port, node } = backend;
    let Some((node, ip)) = node.as_ref().zip(host.parse().ok()).filter(|(node, ip)| is_pod_ip(core, node, *ip)) else {
        return Ok(connect_host(host, *port).await?);
    };

    let location = locate(core, node)?;
    let connect = request(Method::CONNECT, &SocketAddr::new(ip, *port).to_string())?;
    let response = core.kubelets.send(&location, connect).await?;
    if !response.status().is_success() {
        let body = response.into_body().collect().await?.to_bytes();
        return Err(DialError::TunnelRejected { body: String::from_utf8_lossy(&body).into_owned() });
    }

    let stream = hyper::upgrade::on(response).await?;
    Ok(Box::new(TokioIo::new(stream)))
}

/// False for `hostNetwork` Pods, and for IPs that a CNI plugin has assigned outside the node's blocks.
fn is_pod_ip(core: &Core, node: &str, ip: IpAddr) -> bool {
    let node_blocks = || {
        let object = core.cacher.resource("", "nodes")?.get(&keys::object("", node))?.object();
        Some(blocks::all(&Node::deserialize(&*object).ok()?))
    };
    is_cluster_address(ip) || node_blocks().is_some_and(|blocks| blocks.iter().any(|block| block.contains(&ip)))
}

/// Formats a connection error like Go's dialer.
fn dial_error(error: &std::io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        ErrorKind::TimedOut => "i/o timeout".to_owned(),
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
    Location::of(node, &object).ok_or_else(|| {
        Box::new(Status::internal(format!("no preferred addresses found; known addresses of node {node:?}: []")))
    })
}

/// Builds a kubelet request with an empty body.
///
/// # Errors
/// Returns 400 if `path_and_query` is not a valid URI.
pub fn request(method: Method, path_and_query: &str) -> Result<Request<Body>, Box<Status>> {
    let uri: Uri =
        path_and_query.parse().map_err(|error| Box::new(Status::bad_request(format!("invalid path: {error}"))))?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    Ok(request)
}

/// Returns whether the response is `101 Switching Protocols`.
pub fn is_switching_protocols(response: &Response<hyper::body::Incoming>) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS
}
