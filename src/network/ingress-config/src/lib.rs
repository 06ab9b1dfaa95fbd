//! The protocol between the ingress controller and the ingress proxies, which communicate only through API objects.
//!
//! ```text
//!   controller ── one Secret in coracle-system per VirtualHost ──▶ proxies
//!   controller ◀── ProxyStatus in an annotation of each Node ───── proxies
//! ```
//!
//! The controller resolves all precedence and conflicts. For a request, a proxy selects the most specific [`Host`] on the port, and
//! then the first [`Route`] of that virtual host that matches. It never falls back to a less specific host, so a route that applies
//! to several hosts, such as an Ingress's default backend, is repeated in each.

#![forbid(unsafe_code)]

mod access;
mod address;
mod backend;
mod certificate;
mod filter;
#[cfg(test)]
mod fuzz;
mod host;
mod p521_key;
mod path;
mod route;
pub mod secret;
mod source_filter;
mod status;
mod traffic;
mod validation;

pub use access::*;
pub use address::{Address, AddressState};
pub use backend::*;
pub use certificate::*;
pub use filter::{DirectResponse, Header, HeaderModifier, LocationRewrite, PathModifier, Redirect, UrlRewrite};
pub use host::*;
pub use path::{decode_path, nginx_uri, normalize_path};
pub use route::{FieldMatch, Match, PathMatch, Route, Timeouts, ValueMatch};
pub use source_filter::{SourceFilter, SourceRange};
pub use status::{PortStatus, ProxyStatus};
pub use traffic::{CookieAffinity, Mirror, Retry};
pub use validation::{InvalidRoute, compile_regex, parse_header_name, parse_header_value};

/// The label that the controller sets on a Node outside its node selector, to stop the node's proxy. The API server denies such a node
/// the Secrets, whether or not it has the label.
pub const EXCLUDED_NODE_LABEL: &str = "coracle.dev/ingress-excluded";

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
