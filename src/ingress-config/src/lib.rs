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

mod backend;
mod certificate;
mod filter;
#[cfg(test)]
mod fuzz;
mod host;
mod path;
mod route;
pub mod secret;
mod source_filter;
mod status;
mod validation;

pub use backend::{Backend, BackendProtocol, ServiceBackend, ServicePort};
pub use certificate::{Certificate, InvalidCertificate};
pub use filter::{Header, HeaderModifier, PathModifier, Redirect, UrlRewrite};
pub use host::{Host, Protocol, VirtualHost};
pub use path::{decode_path, normalize_path};
pub use route::{FieldMatch, Match, PathMatch, Route, Timeouts, ValueMatch};
pub use source_filter::{SourceFilter, SourceRange};
pub use status::{PortStatus, ProxyStatus};
pub use validation::{InvalidRoute, compile_regex, parse_header_name, parse_header_value};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
