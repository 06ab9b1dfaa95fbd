//! The backends of a route.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Certificate, HeaderModifier, is_default};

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
        Self {
            weight,
            service,
            request_headers: HeaderModifier::default(),
            response_headers: HeaderModifier::default(),
        }
    }
}

/// A port of a Service. Requests get 503 if the Service or the port does not exist, or if it has no endpoints.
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
    /// A DNS name or IP to connect to instead of endpoints, with `port` as a number. It lets a tenant reach the node's own network,
    /// so the controller sets it only if the administrator allows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_name: Option<String>,
    /// For the protocols with TLS. Without it, the endpoint's certificate is not verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Box<BackendTls>>,
}

impl ServiceBackend {
    /// Refers to a Service's endpoints, without TLS settings.
    pub fn new(namespace: String, name: String, port: ServicePort, protocol: BackendProtocol) -> Self {
        Self { namespace, name, port, protocol, external_name: None, tls: None }
    }
}

/// The TLS settings of connections to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct BackendTls {
    /// For SNI and verification. Defaults to the Service's DNS name.
    pub server_name: Option<String>,
    /// If `None`, any certificate is accepted.
    pub trust: Option<BackendTrust>,
    /// DNS names and URIs. If there are any, the certificate must have one of them instead of the server name.
    pub subject_alt_names: Vec<String>,
    /// Presented if the backend requests one.
    pub client_certificate: Option<Certificate>,
}

/// The CAs of a backend's certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BackendTrust {
    /// Those of the node.
    System,
    /// Certificates in PEM.
    Bundle(String),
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
    /// Like `Http`, over TLS.
    Https,
    /// HTTP/2 over TLS.
    H2,
    /// Datagrams to a UDP port of the Service. All other protocols use a TCP port.
    Udp,
}

impl BackendProtocol {
    /// Whether connections to the endpoints use TLS.
    pub fn uses_tls(self) -> bool {
        matches!(self, Self::Https | Self::H2)
    }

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
