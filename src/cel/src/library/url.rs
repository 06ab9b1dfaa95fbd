//! The Kubernetes URL library.

use std::{collections::BTreeMap, net::IpAddr};

use apimachinery::gotext::quote;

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
    ("getHostname", |args| map_url(args, |url| Value::string(url.host_and_port().0)), &["kubernetes.URL.() string"]),
    ("getPort", |args| map_url(args, |url| Value::string(url.host_and_port().1)), &["kubernetes.URL.() string"]),
    ("getEscapedPath", |args| map_url(args, |url| Value::string(&url.path)), &["kubernetes.URL.() string"]),
    ("getQuery", |args| map_url(args, Url::queries), &["kubernetes.URL.() map(string, list(string))"]),
];

/// A URL as Go's `net/url` parses it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    /// What follows the scheme if it does not start with a slash, as in `mailto:a@b`.
    opaque: String,
    user: String,
    host: String,
    /// Percent-encoded.
    path: String,
    query: String,
    fragment: String,
}

impl Url {
    /// Checks that `text` is an absolute URL or an absolute path, like Go's `url.ParseRequestURI`. A `#` has no special
    /// meaning there.
    ///
    /// # Errors
    /// Returns Go's message for an invalid URL.
    pub(crate) fn check(text: &str) -> Result<(), String> {
        Self::parse_reference(text, true).map(drop).map_err(|cause| parse_error(text, &cause))
    }

    /// Parses a URL that passes [`Self::check`], like Go's `url.Parse`.
    fn parse(text: &str) -> Result<Self, String> {
        Self::check(text)?;
        let (before, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = Self::parse_reference(before, false).map_err(|cause| parse_error(before, &cause))?;
        unescape(fragment).map_err(|cause| parse_error(text, &cause))?;
        Ok(Self { fragment: fragment.to_owned(), ..url })
    }

    fn parse_reference(text: &str, is_request: bool) -> Result<Self, String> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".into());
        }
        match text {
            "" => return Err("empty url".into()),
            "*" => return Ok(Self { path: text.into(), ..Self::default() }),
            _ => {}
        }

        let scheme_end = text.find(|c: char| !(c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.')));
        let (scheme, rest) = match scheme_end {
            Some(0) if text.starts_with(':') => return Err("missing protocol scheme".into()),
            Some(end) if text[end..].starts_with(':') && text.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                (text[..end].to_ascii_lowercase(), &text[end + 1..])
            }
            _ => (String::new(), text),
        };
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self { scheme, query: query.to_owned(), ..Self::default() };
        if !path.starts_with('/') {
            if url.scheme.is_empty() {
                return Err("invalid URI for request".into());
            }
            return Ok(Self { opaque: path.to_owned(), ..url });
        }

        let may_have_authority = !url.scheme.is_empty() || !is_request && !path.starts_with("///");
        if let Some(rest) = path.strip_prefix("//").filter(|_| may_have_authority) {
            let authority;
            (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            url.host = parse_host(host)?;
            if !user.bytes().all(|byte| is_unreserved(byte) || b"!$&'()*+,;=:%@".contains(&byte)) {
                return Err("net/url: invalid userinfo".into());
            }
            url.user = String::from_utf8_lossy(&unescape(user)?).into_owned();
        }

        url.path = escape_path(path)?;
        Ok(url)
    }

    /// Returns the host without brackets, and the port.
    fn host_and_port(&self) -> (&str, &str) {
        let split = self.host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        let (host, port) = split.unwrap_or((&self.host, ""));
        (host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host), port)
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

fn parse_error(text: &str, cause: &str) -> String {
    format!("parse {}: {cause}", quote(text))
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte)
}

/// Validates and decodes a host with an optional port.
fn parse_host(host: &str) -> Result<String, String> {
    let (address, port) = match host.rfind('[') {
        Some(start) => {
            let (address, port) = host[start + 1..].rsplit_once(']').ok_or("missing ']' in host")?;
            (Some(address), port)
        }
        None => (None, host.rfind(':').map_or("", |colon| &host[colon..])),
    };
    let is_port = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_port) {
        return Err(format!("invalid port {} after host", quote(port)));
    }

    let Some(address) = address else { return unescape_host(host, false) };
    let (ip, zone) = address.split_at(address.find("%25").unwrap_or(address.len()));
    let (ip, zone) = (unescape_host(ip, false)?, unescape_host(zone, true)?);
    match ip.parse() {
        Ok(IpAddr::V6(_)) if zone != "%" => Ok(format!("[{ip}{zone}]{port}")),
        Ok(IpAddr::V4(_)) => Err("invalid IP-literal".into()),
        _ => Err(format!("invalid host: ParseAddr({}): unable to parse IP", quote(&(ip + &zone)))),
    }
}

/// Decodes a host name, in which only non-ASCII bytes may be escaped, or an IPv6 zone, in which only ASCII may be.
fn unescape_host(text: &str, is_zone: bool) -> Result<String, String> {
    let is_plain = |byte: u8| is_unreserved(byte) || b"!$&'()*+,;=:[]<>\"".contains(&byte);
    for (at, byte) in text.bytes().enumerate() {
        if byte == b'%' {
            let escaped = escape_at(text, at)?;
            let is_allowed = if is_zone { escaped == b' ' || is_plain(escaped) } else { !escaped.is_ascii() };
            if !is_allowed && escaped != b'%' {
                return Err(invalid_escape(text, at));
            }
        } else if byte.is_ascii() && !is_plain(byte) {
            return Err(format!("invalid character {} in host name", quote(&text[at..=at])));
        }
    }
    Ok(String::from_utf8_lossy(&unescape(text)?).into_owned())
}

/// Decodes the escape whose `%` is at the offset `at`.
fn escape_at(text: &str, at: usize) -> Result<u8, String> {
    let digits = text.get(at + 1..at + 3).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()).ok_or_else(|| invalid_escape(text, at))
}

fn invalid_escape(text: &str, at: usize) -> String {
    format!("invalid URL escape {}", quote(&text[at..].chars().take(3).collect::<String>()))
}

fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let (mut decoded, mut copied) = (Vec::with_capacity(text.len()), 0);
    for (at, _) in text.match_indices('%') {
        let byte = escape_at(text, at)?;
        decoded.extend_from_slice(&text.as_bytes()[copied..at]);
        decoded.push(byte);
        copied = at + 3;
    }
    decoded.extend_from_slice(&text.as_bytes()[copied..]);
    Ok(decoded)
}

/// Returns a path as it is if that is a valid encoding, and otherwise in the default encoding.
fn escape_path(path: &str) -> Result<String, String> {
    let decoded = unescape(path)?;
    let is_plain = |byte: u8| is_unreserved(byte) || b"/$&+,:;=@".contains(&byte);
    if path.bytes().all(|byte| is_plain(byte) || b"%!*'()[]".contains(&byte)) {
        return Ok(path.to_owned());
    }

    let encode = |byte: u8| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    Ok(decoded.into_iter().map(encode).collect())
}

/// Decodes a query key or value. Returns `None` if an escape is invalid.
fn unescape_query(text: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&unescape(&text.replace('+', " ")).ok()?).into_owned())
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
        [Value::String(text)] => Ok(Value::Bool(Url::check(text).is_ok())),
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
