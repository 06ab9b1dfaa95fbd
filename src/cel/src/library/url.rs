//! The Kubernetes URL library.

use std::collections::BTreeMap;

use super::{EvalResult, fail, no_overload};
use crate::{
    functions::Declaration,
    value::{Opaque, Value},
};

pub(super) const FUNCTIONS: &[Declaration] = &[
    ("url", new_url, &["(string) kubernetes.URL"]),
    ("isURL", is_url, &["(string) bool"]),
    ("getScheme", |args| map_url(args, |url| Value::string(&url.scheme)), &["kubernetes.URL.() string"]),
    ("getHost", |args| map_url(args, |url| Value::string(&url.host)), &["kubernetes.URL.() string"]),
    ("getHostname", |args| map_url(args, |url| Value::string(url.hostname())), &["kubernetes.URL.() string"]),
    ("getPort", |args| map_url(args, |url| Value::string(url.port())), &["kubernetes.URL.() string"]),
    ("getEscapedPath", |args| map_url(args, |url| Value::string(&url.path)), &["kubernetes.URL.() string"]),
    ("getQuery", |args| map_url(args, Url::queries), &["kubernetes.URL.() map(string, list(string))"]),
];

/// A parsed URL, without user information.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
}

impl Url {
    /// Parses an absolute URL or an absolute path, like Go's `url.ParseRequestURI`.
    ///
    /// # Errors
    /// Returns Go's message for an invalid URL.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let error = |message: &str| format!("parse {text:?}: {message}");
        if text.bytes().any(|byte| byte < 0x20 || byte == 0x7f) {
            return Err(error("net/url: invalid control character in URL"));
        }
        if text.is_empty() {
            return Err(error("empty url"));
        }

        let scheme_end = text.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.')));
        let (scheme, rest) = match scheme_end {
            Some(0) if text.starts_with(':') => return Err(error("missing protocol scheme")),
            Some(end) if text[end..].starts_with(':') && text.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                (text[..end].to_ascii_lowercase(), &text[end + 1..])
            }
            _ => (String::new(), text),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if !rest.starts_with('/') {
            if scheme.is_empty() {
                return Err(error("invalid URI for request"));
            }
            return Ok(Self { scheme, host: String::new(), path: String::new(), query: query.to_owned() });
        }

        let (host, path) = match rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
            Some(authority) => {
                let end = authority.find('/').unwrap_or(authority.len());
                let host = authority[..end].rsplit_once('@').map_or(&authority[..end], |(_, host)| host);
                (host, &authority[end..])
            }
            None => ("", rest),
        };
        if host.contains(' ') {
            return Err(error("invalid character \" \" in host name"));
        }

        let port = host.rsplit_once(':').filter(|(before, _)| !before.contains('[') || before.ends_with(']'));
        if let Some((_, port)) = port.filter(|(_, port)| !port.bytes().all(|byte| byte.is_ascii_digit())) {
            return Err(error(&format!("invalid port {:?} after host", format!(":{port}"))));
        }
        if host.starts_with('[') && !host.contains(']') {
            return Err(error("missing ']' in host"));
        }

        let mut escapes =
            path.match_indices('%').map(|(index, _)| path.get(index + 1..index + 3).unwrap_or(&path[index + 1..]));
        if let Some(bad) =
            escapes.find(|digits| digits.len() < 2 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        {
            return Err(error(&format!("invalid URL escape {:?}", format!("%{bad}"))));
        }
        Ok(Self { scheme, host: host.to_owned(), path: escape_path(path), query: query.to_owned() })
    }

    fn hostname(&self) -> &str {
        match self.host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((inner, _)) => inner,
            None => self.host.split(':').next().unwrap_or_default(),
        }
    }

    fn port(&self) -> &str {
        let rest = self.host.rsplit(']').next().unwrap_or_default();
        rest.rsplit_once(':').map_or("", |(_, port)| port)
    }

    fn queries(&self) -> Value {
        let mut all: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for pair in self.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if let (Some(key), Some(value)) = (unescape_query(key), unescape_query(value)) {
                all.entry(key).or_default().push(Value::string(&value));
            }
        }
        Value::map(all.into_iter().map(|(key, values)| (key, Value::list(values))))
    }
}

/// Percent-encodes the bytes that are not allowed in a path.
fn escape_path(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        let plain = byte.is_ascii_alphanumeric() || b"-_.~/$&+,:;=@%!*'()[]".contains(&byte);
        if plain { out.push(char::from(byte)) } else { out.push_str(&format!("%{byte:02X}")) }
    }
    out
}

/// Decodes a query key or value. Returns `None` if an escape is invalid.
fn unescape_query(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        rest = after;
        match first {
            b'+' => bytes.push(b' '),
            b'%' => {
                let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
                bytes.push(u8::from_str_radix(digits, 16).ok()?);
                rest = &rest[2..];
            }
            other => bytes.push(*other),
        }
    }

    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn new_url(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => match Url::parse(text) {
            Ok(url) => Ok(Opaque::Url(url).into()),
            Err(message) => fail(format!("URL parse error during conversion from string: {message}")),
        },
        _ => no_overload(),
    }
}

fn is_url(args: &[Value]) -> EvalResult {
    match args {
        [Value::String(text)] => Ok(Value::Bool(Url::parse(text).is_ok())),
        _ => no_overload(),
    }
}

fn map_url(args: &[Value], getter: fn(&Url) -> Value) -> EvalResult {
    let [Value::Opaque(opaque)] = args else { return no_overload() };
    match &**opaque {
        Opaque::Url(url) => Ok(getter(url)),
        _ => no_overload(),
    }
}
