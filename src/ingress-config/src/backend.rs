//! The backends of a route.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{HeaderModifier, is_default};

/// A share of a route's requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Backend {
    /// Relative to the route's other backends.
    pub weight: u32,
    /// `None` for an invalid reference, whose requests get 500.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceBackend>,
    /// Applies only to this backend's requests.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request_headers: HeaderModifier,
    /// Applies only to this backend's responses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub response_headers: HeaderModifier,
}

impl Backend {
    /// Creates a backend without header modifiers.
    pub fn new(weight: u32, service: Option<ServiceBackend>) -> Self {
        let (request_headers, response_headers) = Default::default();
        Self { weight, service, request_headers, response_headers }
    }
}

/// A TCP port of a Service. Requests get 503 if the Service or the port does not exist, or if it has no endpoints. An ExternalName
/// Service has none, because it would let any tenant reach the node's own network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServiceBackend {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// An entry of the Service's `spec.ports`.
    pub port: ServicePort,
    /// The protocol between the proxy and the endpoints.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: BackendProtocol,
}

/// Formats as `namespace/name:port`.
impl fmt::Display for ServiceBackend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}:", self.namespace, self.name)?;
        match &self.port {
            ServicePort::Number(number) => write!(formatter, "{number}"),
            ServicePort::Name(name) => formatter.write_str(name),
        }
    }
}

/// A reference to a Service's port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ServicePort {
    /// By its `port`.
    Number(u16),
    /// By its `name`.
    Name(String),
}

/// The protocol of a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackendProtocol {
    /// HTTP/1.1, including WebSocket. gRPC requests use h2c.
    #[default]
    Http,
    /// Cleartext HTTP/2 with prior knowledge.
    H2c,
    /// Like `Http`, over TLS. The endpoint's certificate is not verified.
    Https,
}

impl BackendProtocol {
    /// Maps a Service port's `appProtocol`. Returns `None` for a protocol that the proxy does not support.
    pub fn from_app_protocol(app_protocol: Option<&str>) -> Option<Self> {
        match app_protocol.unwrap_or("http").to_ascii_lowercase().as_str() {
            "http" | "tcp" | "kubernetes.io/ws" => Some(Self::Http),
            "kubernetes.io/h2c" | "h2c" | "http2" | "grpc" => Some(Self::H2c),
            "https" | "kubernetes.io/wss" => Some(Self::Https),
            _ => None,
        }
    }
}
