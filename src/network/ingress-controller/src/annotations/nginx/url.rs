//! URLs that may contain nginx variables, which a standard parser rejects or escapes.

use std::net::Ipv6Addr;

/// The variables that stand for the request's host.
pub const HOST_VARIABLES: [&str; 4] = ["$host", "$http_host", "$best_http_host", "$server_name"];

/// An absolute HTTP URL without user information.
#[derive(Debug, PartialEq, Eq)]
pub struct Url<'a> {
    /// `http` or `https`. `None` stands for the request's.
    pub scheme: Option<&'a str>,
    /// In lower case, and with brackets for IPv6. `None` stands for the request's.
    pub host: Option<String>,
    pub port: Option<u16>,
    /// Empty, or starts with `/`, `?`, `#` or `$`.
    pub rest: &'a str,
}

impl<'a> Url<'a> {
    pub fn parse(url: &'a str) -> Option<Self> {
        let (scheme, url) = url.split_once("://").filter(|_| url.bytes().all(|byte| byte.is_ascii_graphic()))?;
        let scheme = match scheme {
            "http" | "https" => Some(scheme),
            "$scheme" | "$pass_access_scheme" => None,
            _ => return None,
        };

        // The host itself may be a variable.
        let authority_length = url.get(1..)?.find(['/', '?', '#', '$']).map_or(url.len(), |index| index + 1);
        let (authority, rest) = url.split_at(authority_length);
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok().filter(|port| *port != 0)?)),
            None => (authority, None),
        };

        if HOST_VARIABLES.contains(&host) {
            return Some(Self { scheme, host: None, port, rest });
        }
        is_host(host).then(|| Self { scheme, host: Some(host.to_ascii_lowercase()), port, rest })
    }
}

/// Whether a value is a DNS name, an IPv4 address, or an IPv6 address in brackets.
pub fn is_host(value: &str) -> bool {
    match value.strip_prefix('[').and_then(|value| value.strip_suffix(']')) {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    }
}

/// Whether a value is a URL without a host that no browser reads as having one.
pub fn is_local(value: &str) -> bool {
    value.starts_with('/') && !value[1..].starts_with(['/', '\\']) && value.bytes().all(|byte| byte.is_ascii_graphic())
}
