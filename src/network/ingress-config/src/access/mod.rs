//! The checks that a request must pass before it is forwarded.

mod htpasswd;
mod origin;
mod template;
mod validation;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use htpasswd::{HashScheme, PasswordHash, parse_htpasswd};
pub use origin::WebOrigin;
pub use template::{Template, Variable};

use crate::{Header, ServiceBackend, SourceRange, is_default};

/// HTTP Basic authentication (RFC 7617).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BasicAuth {
    /// Sent in `WWW-Authenticate`.
    pub realm: String,
    /// Lines of `USER:HASH`, as `htpasswd` writes them.
    pub htpasswd: String,
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("BasicAuth").field("realm", &self.realm).finish_non_exhaustive()
    }
}

/// Authorization by a subrequest without a body. A 2xx response admits the request, and 401 and 403 are relayed. Any other outcome
/// denies it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ExternalAuth {
    /// The subrequest's URL. It may contain nginx variables such as `$host`.
    pub url: String,
    /// The recipient. If `None`, the proxy looks the URL up in its own virtual hosts.
    pub backend: Option<ServiceBackend>,
    /// Defaults to `GET`.
    pub method: Option<String>,
    /// Further headers of the subrequest. Values may contain variables.
    pub request_headers: Vec<Header>,
    /// The response headers that are copied to the forwarded request. The client's own are always removed.
    pub response_headers: Vec<String>,
    /// The URL to redirect to instead of a 401. It may contain variables.
    pub sign_in_url: Option<String>,
    /// Whether the service's cookies also reach the client when the backend responds with an error.
    pub always_set_cookie: bool,
}

/// Limits for each client IP on each node. A request beyond one gets 503, as in ingress-nginx.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct RateLimit {
    /// Routes with the same zone share their counters, across hosts and ports.
    pub zone: String,
    /// Requests per second.
    pub per_second: Option<u32>,
    /// Requests per minute.
    pub per_minute: Option<u32>,
    /// The burst, as a multiple of each rate.
    pub burst_multiplier: u32,
    /// Requests in flight.
    pub concurrent: Option<u32>,
    /// Clients without limits.
    pub exempt: Vec<SourceRange>,
}

/// Cross-origin resource sharing. The proxy responds to preflight requests itself, before authentication. Any list may hold `*`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Cors {
    /// `SCHEME://HOST[:PORT]`, where the host may start with `*`.
    pub allow_origins: Vec<String>,
    /// In upper case.
    pub allow_methods: Vec<String>,
    /// Request headers that scripts may set.
    pub allow_headers: Vec<String>,
    /// Response headers that scripts may read.
    pub expose_headers: Vec<String>,
    /// Whether scripts may read responses to requests with cookies.
    #[serde(skip_serializing_if = "is_default")]
    pub allow_credentials: bool,
    /// How long a browser may cache a preflight response.
    pub max_age_seconds: u32,
}
