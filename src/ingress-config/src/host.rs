//! Virtual hosts.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Certificate, Route};

/// The routes of one host on one port. `(port, host)` identifies it, and all virtual hosts of a port have the same protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VirtualHost {
    /// The listener port: 80 or 443 for an Ingress. A node may serve those two on other host ports.
    pub port: u16,
    /// The listener protocol.
    pub protocol: Protocol,
    /// Matched against the request's host and the TLS server name.
    pub host: Host,
    /// A handshake gets the first certificate that suits the client. If there is none, the next less specific host's are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<Certificate>,
    /// In precedence order. A request that matches none gets 404.
    #[serde(default)]
    pub routes: Vec<Route>,
}

/// The protocol of a listener. Both accept HTTP/1.1 and HTTP/2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// Cleartext.
    Http,
    /// The proxy terminates TLS.
    Https,
}

/// A host pattern, in lower case. The variants are in order of decreasing specificity, and a longer suffix is more specific than a
/// shorter one. Wildcards hold the domain without `*.`, and do not match the domain itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Host {
    /// One name.
    Exact(String),
    /// Exactly one label before the domain, as in Ingress.
    SingleLabelWildcard(String),
    /// One or more labels before the domain, as in Gateway API.
    SuffixWildcard(String),
    /// Every host, and requests without one.
    Any,
}

impl Host {
    /// Whether the pattern matches a lower-case host name without a port.
    pub fn matches(&self, name: &str) -> bool {
        let labels_before = |domain: &str| name.strip_suffix(domain)?.strip_suffix('.').filter(|rest| !rest.is_empty());
        match self {
            Self::Exact(exact) => name == exact,
            Self::SingleLabelWildcard(domain) => labels_before(domain).is_some_and(|labels| !labels.contains('.')),
            Self::SuffixWildcard(domain) => labels_before(domain).is_some(),
            Self::Any => true,
        }
    }
}

/// Formats as `a.example`, `*.example`, `**.example` or `*`. Secret names are derived from this.
impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => formatter.write_str(name),
            Self::SingleLabelWildcard(domain) => write!(formatter, "*.{domain}"),
            Self::SuffixWildcard(domain) => write!(formatter, "**.{domain}"),
            Self::Any => formatter.write_str("*"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_whole_labels_before_the_domain() {
        let names = ["example.com", ".example.com", "aexample.com", "a.example.com", "a.b.example.com"];
        let matched = |host: Host| names.map(|name| host.matches(name));

        assert_eq!(matched(Host::SingleLabelWildcard("example.com".into())), [false, false, false, true, false]);
        assert_eq!(matched(Host::SuffixWildcard("example.com".into())), [false, false, false, true, true]);
    }
}
