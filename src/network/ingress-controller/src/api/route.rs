//! The route kinds, which share one type. They differ in their matches, and in the fields that their CRDs allow.

use ingress_config::Header;
use serde::{Deserialize, Serialize};

use super::{Object, Spec, Unsupported, gateway::Reference};

pub type HttpRoute = Object<RouteSpec<HttpMatch>>;
pub type GrpcRoute = Object<RouteSpec<GrpcMatch>>;
pub type TlsRoute = Object<RouteSpec<Tls>>;
pub type TcpRoute = Object<RouteSpec<Tcp>>;
pub type UdpRoute = Object<RouteSpec<Udp>>;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "M: Default + Deserialize<'de>"))]
pub struct RouteSpec<M> {
    pub parent_refs: Vec<ParentRef>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule<M>>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

impl Spec for RouteSpec<HttpMatch> {
    const KIND: &str = "HTTPRoute";
    const PLURAL: &str = "httproutes";
}

impl Spec for RouteSpec<GrpcMatch> {
    const KIND: &str = "GRPCRoute";
    const PLURAL: &str = "grpcroutes";
}

/// Stands in for the match of a TLSRoute, whose rules have none.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Tls;

impl Spec for RouteSpec<Tls> {
    const KIND: &str = "TLSRoute";
    const PLURAL: &str = "tlsroutes";
}

/// Stands in for the match of a TCPRoute, whose rules have none.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Tcp;

impl Spec for RouteSpec<Tcp> {
    const KIND: &str = "TCPRoute";
    const PLURAL: &str = "tcproutes";
}

/// Stands in for the match of a UDPRoute, whose rules have none.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Udp;

impl Spec for RouteSpec<Udp> {
    const KIND: &str = "UDPRoute";
    const PLURAL: &str = "udproutes";
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ParentRef {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "M: Default + Deserialize<'de>"))]
pub struct Rule<M> {
    pub name: Option<String>,
    pub matches: Vec<M>,
    pub filters: Vec<Filter>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: Timeouts,
    pub retry: Option<Retry>,
    pub session_persistence: Option<SessionPersistence>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpMatch {
    pub path: PathMatch,
    pub method: Option<String>,
    pub headers: Vec<FieldMatch>,
    pub query_params: Vec<FieldMatch>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct PathMatch {
    pub r#type: Option<String>,
    pub value: Option<String>,
}

/// A match on a header or a query parameter.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct FieldMatch {
    pub r#type: Option<String>,
    pub name: String,
    pub value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct GrpcMatch {
    pub method: MethodMatch,
    pub headers: Vec<FieldMatch>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct MethodMatch {
    pub r#type: Option<String>,
    pub service: String,
    pub method: String,
}

/// A union, in which `type` names the field that is set.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    pub r#type: String,
    pub request_header_modifier: HeaderFilter,
    pub response_header_modifier: HeaderFilter,
    pub request_redirect: RedirectFilter,
    pub url_rewrite: RewriteFilter,
    pub request_mirror: MirrorFilter,
    pub cors: CorsFilter,
    pub extension_ref: Reference,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HeaderFilter {
    pub set: Vec<HeaderValue>,
    pub add: Vec<HeaderValue>,
    pub remove: Vec<String>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HeaderValue {
    name: String,
    value: String,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

impl From<&HeaderValue> for Header {
    fn from(header: &HeaderValue) -> Self {
        Self { name: header.name.clone(), value: header.value.clone() }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RedirectFilter {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathModifier>,
    pub status_code: Option<u16>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct RewriteFilter {
    pub hostname: Option<String>,
    pub path: Option<PathModifier>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathModifier {
    pub r#type: String,
    pub replace_full_path: String,
    pub replace_prefix_match: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct BackendRef {
    #[serde(flatten)]
    pub target: Reference,
    pub port: Option<u16>,
    pub weight: Option<u32>,
    pub filters: Vec<Filter>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Timeouts {
    pub request: Option<String>,
    pub backend_request: Option<String>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MirrorFilter {
    pub backend_ref: BackendRef,
    pub percent: Option<u32>,
    pub fraction: Option<Fraction>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Fraction {
    pub numerator: u32,
    pub denominator: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CorsFilter {
    pub allow_origins: Vec<String>,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub allow_credentials: bool,
    pub max_age: Option<u32>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Retry {
    /// Signed and wide, like `attempts`, because not every release's CRD bounds the values.
    pub codes: Vec<i64>,
    pub attempts: Option<i64>,
    pub backoff: Option<String>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SessionPersistence {
    pub session_name: Option<String>,
    pub r#type: Option<String>,
    pub absolute_timeout: Option<String>,
    pub cookie_config: CookieConfig,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CookieConfig {
    pub lifetime_type: Option<String>,
    #[serde(flatten)]
    pub unsupported: Unsupported,
}
