//! Web origins (RFC 6454), and the patterns that allow them.

/// `SCHEME://HOST[:PORT]`. In a pattern, the host may be `*` or start with `*.`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebOrigin {
    scheme: String,
    host: String,
    /// `None` only for a scheme without a default port.
    port: Option<u16>,
}

impl WebOrigin {
    /// Parses an origin in any case. Returns `None` if it is malformed or has a path.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (scheme, authority) = text.split_once("://")?;
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None if scheme == "http" => (authority, Some(80)),
            None if scheme == "https" => (authority, Some(443)),
            None => (authority, None),
        };

        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte))
        };
        let is_valid_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => host == "*" || is_name(host.strip_prefix("*.").unwrap_or(host)),
        };
        (is_name(scheme) && is_valid_host).then(|| Self { scheme: scheme.to_owned(), host: host.to_owned(), port })
    }

    /// Whether this pattern allows an origin. A wildcard stands for one or more labels.
    pub fn covers(&self, origin: &Self) -> bool {
        let covers_host = match self.host.strip_prefix('*') {
            Some(suffix) => origin.host.len() > suffix.len() && origin.host.ends_with(suffix),
            None => self.host == origin.host,
        };
        covers_host && self.scheme == origin.scheme && self.port == origin.port
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_covers_only_its_scheme_port_and_labels() {
        for (pattern, origin, is_covered) in [
            ("https://a.test", "https://A.test:443", true),
            ("https://a.test", "http://a.test", false),
            ("https://a.test", "https://a.test:8443", false),
            ("https://a.test", "https://a.test.example", false),
            ("https://*.a.test", "https://x.y.a.test", true),
            ("https://*.a.test", "https://a.test", false),
            ("https://*.a.test", "https://xa.test", false),
            ("https://*", "https://b.test", true),
            ("capacitor://localhost", "capacitor://localhost", true),
        ] {
            let parse = |text| WebOrigin::parse(text).expect(text);

            assert_eq!(parse(pattern).covers(&parse(origin)), is_covered, "{pattern} {origin}");
        }
    }
}
