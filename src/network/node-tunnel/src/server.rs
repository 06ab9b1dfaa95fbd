//! The routing of incoming tunnel requests.
//!
//! | Request | Opens |
//! |---|---|
//! | `CONNECT IP:PORT` | A TCP connection to a Pod |
//! | HTTP/2 extended `CONNECT /.well-known/masque/udp/IP/PORT/` | A UDP flow to a Pod (RFC 9298) |
//! | `GET /tunnel/packets` | An IP packet connection. `?relayed` marks one that passes through a relay |
//! | `GET /tunnel/relay/NODE` | A byte stream to another node's kubelet |
//! | `GET /tunnel/callback/ID` | That node's half of such a byte stream |
//!
//! The `GET` requests are HTTP/1.1 upgrades. Kubelets without UDP support reject an extended `CONNECT`, so they cannot
//! mistake a flow for a TCP connection.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use cluster_network::{Datapath, relays};
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::ext::Protocol;
use hyper_util::rt::TokioIo;

use crate::{Tunnel, dial::Stream};

/// Carries the IP of the client Pod.
pub const CLIENT_IP_HEADER: &str = "x-forwarded-for";
pub const UDP_PROTOCOL: &str = "connect-udp";
pub const UDP_PATH_PREFIX: &str = "/.well-known/masque/udp/";
pub const PACKETS_PATH: &str = "/tunnel/packets";
pub const RELAYED_QUERY: &str = "relayed";
pub const CALLBACK_PATH_PREFIX: &str = "/tunnel/callback/";

/// The authenticated sender of a tunnel request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// The node with this name.
    Node(String),
    /// An API server or an administrator.
    ControlPlane,
}

/// Serves the stream of an accepted request.
pub type Session = Box<dyn FnOnce(Stream) -> BoxFuture<'static, ()> + Send>;

/// The reason for an error response.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error("invalid tunnel request: expected CONNECT to a pod IP and port, or an upgrade")]
    Malformed,
    #[error("this caller may not open this kind of tunnel")]
    Forbidden,
    #[error("this node does not use the tls network backend")]
    BackendDisabled,
    #[error("node {0:?} does not exist")]
    UnknownNode(String),
    #[error("node {0:?} is not connected to this relay")]
    NotConnected(String),
    #[error("no such callback is pending")]
    UnknownCallback,
    #[error("too many {0}")]
    Overloaded(&'static str),
    #[error("no pod of this node has that address")]
    NotLocal,
    #[error(transparent)]
    Dial(#[from] io::Error),
}

impl Rejection {
    fn status(&self) -> StatusCode {
        match self {
            Self::Malformed => StatusCode::BAD_REQUEST,
            Self::Forbidden | Self::UnknownNode(_) => StatusCode::FORBIDDEN,
            Self::BackendDisabled | Self::UnknownCallback => StatusCode::NOT_FOUND,
            Self::Overloaded(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NotConnected(_) | Self::NotLocal | Self::Dial(_) => StatusCode::BAD_GATEWAY,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Target<'a> {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Packets { is_relayed: bool },
    Relay(&'a str),
    Callback(u64),
}

impl<'a> Target<'a> {
    fn parse(request: &'a Request<()>) -> Option<Self> {
        let uri = request.uri();
        let path = request.uri().path();
        if request.method() == Method::CONNECT {
            let Some(protocol) = request.extensions().get::<Protocol>() else {
                return uri.authority()?.as_str().parse().ok().map(Self::Tcp);
            };
            let (ip, port) = path.strip_prefix(UDP_PATH_PREFIX)?.strip_suffix('/')?.split_once('/')?;
            let pod = SocketAddr::new(ip.parse().ok()?, port.parse().ok()?);
            return (protocol.as_str() == UDP_PROTOCOL).then_some(Self::Udp(pod));
        }

        if request.version() != Version::HTTP_11 || request.headers().get(header::UPGRADE)? != relays::UPGRADE_PROTOCOL
        {
            None
        } else if path == PACKETS_PATH {
            Some(Self::Packets { is_relayed: uri.query() == Some(RELAYED_QUERY) })
        } else if let Some(node) = path.strip_prefix(relays::PATH_PREFIX) {
            Some(Self::Relay(node))
        } else {
            path.strip_prefix(CALLBACK_PATH_PREFIX)?.parse().ok().map(Self::Callback)
        }
    }

    fn is_allowed(&self, caller: &Caller, datapath: Datapath) -> bool {
        match (self, caller) {
            // In the kernel datapath the connection would come from the Pod's own node, and so bypass NetworkPolicy.
            (Self::Tcp(_) | Self::Udp(_), Caller::Node(_)) => datapath == Datapath::Userspace,
            (Self::Packets { .. } | Self::Callback(_), Caller::ControlPlane) => false,
            _ => true,
        }
    }
}

impl Tunnel {
    /// Handles a tunnel request that the kubelet has authenticated. `request` must still have hyper's upgrade
    /// extension.
    pub async fn serve(&self, caller: Caller, request: Request<()>) -> Response<String> {
        let mut response = Response::default();
        let session = match self.accept(&caller, &request).await {
            Ok(session) => session,
            Err(rejection) => {
                *response.status_mut() = rejection.status();
                *response.body_mut() = rejection.to_string();
                return response;
            }
        };

        if request.method() != Method::CONNECT {
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(relays::UPGRADE_PROTOCOL));
        }
        self.tasks.isolated().spawn("tunnel-session", async move {
            // The upgrade fails if the caller has disconnected.
            if let Ok(stream) = hyper::upgrade::on(request).await {
                session(TokioIo::new(stream)).await;
            }
        });
        response
    }

    async fn accept(&self, caller: &Caller, request: &Request<()>) -> Result<Session, Rejection> {
        let target = Target::parse(request).ok_or(Rejection::Malformed)?;
        if !target.is_allowed(caller, self.datapath) {
            return Err(Rejection::Forbidden);
        }

        let client = request.headers().get(CLIENT_IP_HEADER);
        let client = client.and_then(|client| client.to_str().ok()?.parse::<IpAddr>().ok());
        let packets = || self.packets.as_ref().ok_or(Rejection::BackendDisabled);
        match target {
            Target::Tcp(pod) => self.streams.accept_tcp(pod, client).await,
            Target::Udp(pod) => self.streams.accept_udp(pod, client),
            Target::Packets { is_relayed } => packets()?.accept_connection(caller, is_relayed),
            Target::Relay(node) => packets()?.accept_relay(caller, node).await,
            Target::Callback(id) => packets()?.accept_callback(caller, id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(builder: http::request::Builder) -> Request<()> {
        builder.body(()).expect("a valid request")
    }

    fn upgrade(path: &str) -> Request<()> {
        request(Request::get(path).header(header::UPGRADE, relays::UPGRADE_PROTOCOL))
    }

    fn extended_connect(protocol: &'static str, target: &str) -> Request<()> {
        let uri = format!("https://n1{UDP_PATH_PREFIX}{target}");
        request(Request::connect(uri).extension(Protocol::from_static(protocol)))
    }

    #[test]
    fn valid_requests_are_routed() {
        let pod = SocketAddr::from(([127, 64, 0, 5], 53));

        for (request, target) in [
            (request(Request::connect("127.64.0.5:53")), Target::Tcp(pod)),
            (extended_connect(UDP_PROTOCOL, "127.64.0.5/53/"), Target::Udp(pod)),
            (upgrade("/tunnel/packets"), Target::Packets { is_relayed: false }),
            (upgrade("/tunnel/packets?relayed"), Target::Packets { is_relayed: true }),
            (upgrade("/tunnel/relay/n2"), Target::Relay("n2")),
            (upgrade("/tunnel/callback/7"), Target::Callback(7)),
        ] {
            assert_eq!(Target::parse(&request), Some(target));
        }
    }

    #[test]
    fn malformed_requests_are_rejected() {
        for request in [
            request(Request::connect("example.com:80")),
            request(Request::get(PACKETS_PATH)),
            extended_connect("websocket", "127.64.0.5/53/"),
            extended_connect(UDP_PROTOCOL, "127.64.0.5/65536/"),
            upgrade("/tunnel/callback/x"),
            upgrade("/tunnel/other"),
        ] {
            assert_eq!(Target::parse(&request), None, "{request:?}");
        }
    }

    #[test]
    fn nodes_cannot_connect_to_pods_in_the_kernel_datapath() {
        let pod = SocketAddr::from(([10, 32, 0, 5], 80));
        let node = Caller::Node("n2".to_owned());

        for target in [Target::Tcp(pod), Target::Udp(pod)] {
            assert!(!target.is_allowed(&node, Datapath::Kernel));
            assert!(target.is_allowed(&node, Datapath::Userspace));
            assert!(target.is_allowed(&Caller::ControlPlane, Datapath::Kernel));
        }
    }
}
