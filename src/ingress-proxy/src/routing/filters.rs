//! Header modifiers, URL rewrites and redirects.

use http::{HeaderMap, HeaderName, HeaderValue, Uri, header, request::Parts};
use ingress_config::{Header, InvalidRoute, PathModifier, Redirect, UrlRewrite, parse_header_name, parse_header_value};

use super::matcher::Matcher;
use crate::proxy::ProxyError;

pub struct HeaderModifier {
    remove: Vec<HeaderName>,
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
}

impl HeaderModifier {
    pub fn compile(config: &ingress_config::HeaderModifier) -> Result<Self, InvalidRoute> {
        let parse = |header: &Header| Ok((parse_header_name(&header.name)?, parse_header_value(&header.value)?));
        Ok(Self {
            remove: config.remove.iter().map(|name| parse_header_name(name)).collect::<Result<_, _>>()?,
            set: config.set.iter().map(parse).collect::<Result<_, InvalidRoute>>()?,
            add: config.add.iter().map(parse).collect::<Result<_, InvalidRoute>>()?,
        })
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }
}

pub struct Rewrite {
    host: Option<HeaderValue>,
    path: Option<PathModifier>,
}

impl Rewrite {
    pub fn compile(config: &UrlRewrite) -> Result<Self, InvalidRoute> {
        Ok(Self { host: config.hostname.as_deref().map(parse_header_value).transpose()?, path: config.path.clone() })
    }

    pub fn apply(&self, matcher: &Matcher, request: &mut Parts) -> Result<(), ProxyError> {
        if let Some(host) = &self.host {
            request.headers.insert(header::HOST, host.clone());
        }
        if let Some(modifier) = &self.path {
            let path = modify_path(modifier, matcher, request.uri.path());
            set_path(&mut request.uri, path)?;
        }
        Ok(())
    }
}

/// The scheme, host and port at which a client reached the proxy.
pub struct Origin<'a> {
    pub scheme: &'static str,
    pub host: &'a str,
    pub port: u16,
}

/// The `Location` of a redirect.
pub fn location(redirect: &Redirect, matcher: &Matcher, origin: &Origin<'_>, uri: &Uri) -> Option<HeaderValue> {
    let well_known_port = |scheme: &str| if scheme == "https" { 443 } else { 80 };
    let scheme = redirect.scheme.as_deref().unwrap_or(origin.scheme);
    let host = Some(redirect.hostname.as_deref().unwrap_or(origin.host)).filter(|host| !host.is_empty())?;
    let port = redirect.port.or(redirect.scheme.as_deref().map(well_known_port)).unwrap_or(origin.port);

    let port = if port == well_known_port(scheme) { String::new() } else { format!(":{port}") };
    let path = match &redirect.path {
        Some(modifier) => modify_path(modifier, matcher, uri.path()),
        None => uri.path().to_owned(),
    };
    format!("{scheme}://{host}{port}{}", with_query(path, uri)).try_into().ok()
}

/// Replaces a request's URI with `path` and the existing query.
pub fn set_path(uri: &mut Uri, path: String) -> Result<(), ProxyError> {
    *uri = with_query(path, uri).try_into().map_err(|_| ProxyError::InvalidPath)?;
    Ok(())
}

fn with_query(mut path: String, uri: &Uri) -> String {
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    path
}

fn modify_path(modifier: &PathModifier, matcher: &Matcher, path: &str) -> String {
    let modified = match modifier {
        PathModifier::ReplaceFullPath(replacement) => replacement.clone(),
        PathModifier::ReplacePrefixMatch(prefix) => match matcher.after_prefix(path) {
            "" => prefix.clone(),
            rest => [prefix.trim_end_matches('/'), rest].concat(),
        },
    };
    if modified.is_empty() { "/".to_owned() } else { modified }
}
