//! The URLs of MQTT, NATS and MySQL servers.

use std::fmt;

use percent_encoding::percent_decode_str;
use url::Url;

use super::MAX_ADDRESS_BYTES;

/// A URL scheme of a protocol.
pub(crate) struct Scheme {
    pub name: &'static str,
    pub port: u16,
    pub tls: bool,
}

/// `SCHEME://[USER[:PASSWORD]@]HOST[:PORT][/PATH][?QUERY]`, decoded. `Display` omits the credentials.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ServerUrl {
    pub scheme: &'static str,
    pub tls: bool,
    pub host: String,
    pub port: u16,
    pub username: String,
    pub password: String,
    /// Without the leading slash.
    pub path: String,
    pub query: Vec<(String, String)>,
}

/// The message omits the URL, which may hold a password.
#[derive(Debug, thiserror::Error)]
#[error("invalid address: {0}")]
pub(crate) struct InvalidUrl(String);

impl ServerUrl {
    /// The first of `schemes` is the default. The query may have only the `parameters`.
    pub fn parse(text: &str, schemes: &[Scheme], parameters: &[&str]) -> Result<Self, InvalidUrl> {
        if text.len() > MAX_ADDRESS_BYTES {
            return Err(InvalidUrl(format!("longer than {MAX_ADDRESS_BYTES} bytes")));
        }
        let url =
            if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("{}://{text}", schemes[0].name)) };
        let url = url.map_err(|error| InvalidUrl(error.to_string()))?;

        let Some(scheme) = schemes.iter().find(|scheme| scheme.name == url.scheme()) else {
            let names: Vec<_> = schemes.iter().map(|scheme| scheme.name).collect();
            return Err(InvalidUrl(format!("the scheme must be {}", names.join(" or "))));
        };
        let host = url.host_str().ok_or_else(|| InvalidUrl("expected a host".to_owned()))?;
        let query: Vec<_> = url.query_pairs().into_owned().collect();
        if let Some((name, _)) = query.iter().find(|(name, _)| !parameters.contains(&name.as_str())) {
            return Err(InvalidUrl(format!("the parameter {name:?} is not supported")));
        }

        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(Self {
            scheme: scheme.name,
            tls: scheme.tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port().unwrap_or(scheme.port),
            username: decode(url.username()),
            password: decode(url.password().unwrap_or_default()),
            path: decode(url.path().trim_start_matches('/')),
            query,
        })
    }

    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scheme, host, port, .. } = self;
        match host.contains(':') {
            true => write!(formatter, "{scheme}://[{host}]:{port}"),
            false => write!(formatter, "{scheme}://{host}:{port}"),
        }
    }
}
