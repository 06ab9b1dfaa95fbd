//! The host that a request names.

use std::borrow::Cow;

use http::{HeaderValue, Version, header, request::Parts};

use super::ProxyError;

/// The longest DNS name. The limit also bounds the work of wildcard lookups.
const MAX_NAME_BYTES: usize = 253;

/// Returns the request's authority, and makes it the only `Host` header. An authority in the URI takes precedence (RFC 9112, 3.2.2).
/// Only HTTP/1.0 may omit it.
pub fn resolve(request: &mut Parts) -> Result<Option<HeaderValue>, ProxyError> {
    if let Some(authority) = request.uri.authority() {
        let host = HeaderValue::from_str(authority.as_str()).map_err(|_| ProxyError::InvalidHost)?;
        request.headers.insert(header::HOST, host.clone());
        return Ok(Some(host));
    }

    let mut hosts = request.headers.get_all(header::HOST).into_iter();
    match (hosts.next(), hosts.next()) {
        (Some(host), None) => Ok(Some(host.clone())),
        (None, _) if request.version == Version::HTTP_10 => Ok(None),
        _ => Err(ProxyError::InvalidHost),
    }
}

#[derive(Debug, Default)]
pub struct RequestHost<'a> {
    /// In lower case and without a trailing dot. An IPv6 address keeps its brackets.
    pub name: Cow<'a, str>,
    pub port: Option<u16>,
}

impl<'a> RequestHost<'a> {
    pub fn parse(header: Option<&'a HeaderValue>) -> Result<Self, ProxyError> {
        let Some(header) = header else { return Ok(Self::default()) };
        header.to_str().ok().and_then(Self::parse_authority).ok_or(ProxyError::InvalidHost)
    }

    fn parse_authority(authority: &'a str) -> Option<Self> {
        let (name, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((name, "")) => (name, None),
            Some((name, port)) if !port.starts_with('+') => (name, Some(port.parse().ok()?)),
            _ => (authority, None),
        };
        let name = name.strip_suffix('.').unwrap_or(name);

        let is_valid = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')),
        };
        if !is_valid || name.is_empty() || name.len() > MAX_NAME_BYTES {
            return None;
        }

        let has_upper_case = name.bytes().any(|byte| byte.is_ascii_uppercase());
        Some(Self { name: if has_upper_case { name.to_ascii_lowercase().into() } else { name.into() }, port })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_is_split_and_validated() {
        let parse = |text| RequestHost::parse_authority(text).map(|host| (host.name.into_owned(), host.port));

        assert_eq!(parse("App.Example.:8080"), Some(("app.example".to_owned(), Some(8080))));
        assert_eq!(parse("[::1]"), Some(("[::1]".to_owned(), None)));
        assert_eq!(parse("[::1]:80"), Some(("[::1]".to_owned(), Some(80))));
        for invalid in ["", ":80", "a:b", "a:+1", "a:70000", "a:1:2", "user@a", "a/b", "a b", "[a.example]"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
