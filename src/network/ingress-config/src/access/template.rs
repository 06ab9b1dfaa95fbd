//! Strings with nginx variables.

use http::HeaderName;

use crate::InvalidRoute;

/// A property of a request, named as in nginx and ingress-nginx.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Variable {
    /// `$host`: in lower case and without a port.
    Host,
    /// `$server_name`: the same, because a virtual host has no canonical name. Since format version 4.
    ServerName,
    /// `$http_host` and `$best_http_host`: the `Host` header.
    HttpHost,
    /// `$scheme` and `$pass_access_scheme`.
    Scheme,
    /// `$request_uri`: the path and the query.
    RequestUri,
    /// `$uri`: the [decoded path](crate::nginx_uri). Since format version 4.
    Uri,
    /// `$escaped_request_uri`: the same, encoded as a query parameter.
    EscapedRequestUri,
    /// `$request_method`.
    RequestMethod,
    /// `$remote_addr`: the client's IP.
    RemoteAddr,
    /// `$http_NAME`, with `_` for `-`.
    Header(HeaderName),
}

impl Variable {
    fn parse(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "host" => Self::Host,
            "server_name" => Self::ServerName,
            "http_host" | "best_http_host" => Self::HttpHost,
            "scheme" | "pass_access_scheme" => Self::Scheme,
            "request_uri" => Self::RequestUri,
            "uri" => Self::Uri,
            "escaped_request_uri" => Self::EscapedRequestUri,
            "request_method" => Self::RequestMethod,
            "remote_addr" => Self::RemoteAddr,
            other => Self::Header(other.strip_prefix("http_")?.replace('_', "-").parse().ok()?),
        })
    }
}

/// Text with variables, written as `$NAME` or `${NAME}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    start: String,
    /// Each variable, and the text that follows it.
    parts: Vec<(Variable, String)>,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// Fails if a `$` does not start a supported variable.
    pub fn parse(text: &str) -> Result<Self, InvalidRoute> {
        let mut pieces = text.split('$');
        let start = pieces.next().unwrap_or_default().to_owned();

        let mut parts = Vec::new();
        for piece in pieces {
            let is_delimiter = |character: char| !character.is_ascii_alphanumeric() && character != '_';
            let braced = piece.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, rest) = braced.unwrap_or(piece.split_at(piece.find(is_delimiter).unwrap_or(piece.len())));
            let variable = Variable::parse(name).ok_or_else(|| InvalidRoute::Variable(name.to_owned()))?;
            parts.push((variable, rest.to_owned()));
        }
        Ok(Self { start, parts })
    }

    /// Returns the text, with each variable replaced by what `append` adds for it. Values are not expanded again.
    pub fn expand(&self, mut append: impl FnMut(&Variable, &mut Vec<u8>)) -> Vec<u8> {
        let mut output = self.start.clone().into_bytes();
        for (variable, text) in &self.parts {
            append(variable, &mut output);
            output.extend_from_slice(text.as_bytes());
        }
        output
    }
}
