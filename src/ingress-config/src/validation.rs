//! Checks that a proxy can apply a route. The controller reports failures in the route's status.

use http::{HeaderName, HeaderValue, Method, header, uri::Authority};
use regex::bytes::{Regex, RegexBuilder};

use crate::{HeaderModifier, Match, PathMatch, PathModifier, Redirect, Route, ValueMatch, normalize_path};

/// The limit on a compiled regular expression, and on its DFA cache.
const MAX_REGEX_BYTES: usize = 256 * 1024;

/// Changing these would desynchronize message framing between the proxy and its peer.
const FRAMING_HEADERS: [HeaderName; 4] =
    [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE];

/// The reason that a route cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRoute {
    /// A regular expression is malformed or too large.
    #[error("invalid regular expression {pattern:?}: {reason}")]
    Regex {
        /// The expression as the user wrote it.
        pattern: String,
        /// The last line of the parser's message.
        reason: String,
    },
    /// A value is not valid in HTTP.
    #[error("invalid {field} {value:?}")]
    Value {
        /// The kind of value, such as `header name`.
        field: &'static str,
        /// The value as the user wrote it.
        value: String,
    },
    /// A modifier names a header that the proxy manages.
    #[error("the header {0} cannot be modified")]
    FramingHeader(HeaderName),
    /// There is no prefix to replace.
    #[error("ReplacePrefixMatch requires a PathPrefix match")]
    NoPrefixMatch,
}

impl Route {
    /// Checks the route's expressions, headers, paths and host names.
    ///
    /// # Errors
    /// Returns the first invalid value.
    pub fn validate(&self) -> Result<(), InvalidRoute> {
        validate_match(&self.matches)?;

        let of_backends =
            self.backends.iter().flat_map(|backend| [&backend.request_headers, &backend.response_headers]);
        of_backends.chain([&self.request_headers, &self.response_headers]).try_for_each(validate_modifier)?;

        self.redirect.iter().try_for_each(validate_redirect)?;
        self.rewrite.hostname.as_deref().map_or(Ok(()), validate_hostname)?;
        let redirect_path = self.redirect.iter().flat_map(|redirect| &redirect.path);
        redirect_path.chain(&self.rewrite.path).try_for_each(|path| validate_path_modifier(path, &self.matches.path))
    }
}

/// Compiles an expression that must match a whole value. Matching takes linear time, and classes such as `\w` are ASCII, as in RE2.
///
/// # Errors
/// Fails if the expression is malformed or too large.
pub fn compile_regex(pattern: &str) -> Result<Regex, InvalidRoute> {
    let compile = |text: &str| {
        RegexBuilder::new(text).unicode(false).size_limit(MAX_REGEX_BYTES).dfa_size_limit(MAX_REGEX_BYTES).build()
    };
    // Compiling the bare pattern first rejects one such as `a)|(b`, which would escape the anchors.
    compile(pattern).and_then(|_| compile(&format!("^(?:{pattern})$"))).map_err(|error| {
        let message = error.to_string();
        let reason = message.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
        InvalidRoute::Regex { pattern: pattern.to_owned(), reason }
    })
}

/// Parses a header name in any case.
///
/// # Errors
/// Fails if the name is not an HTTP token.
pub fn parse_header_name(name: &str) -> Result<HeaderName, InvalidRoute> {
    name.parse().map_err(|_| invalid("header name", name))
}

/// Parses a header value.
///
/// # Errors
/// Fails if the value contains a control character.
pub fn parse_header_value(value: &str) -> Result<HeaderValue, InvalidRoute> {
    value.parse().map_err(|_| invalid("header value", value))
}

fn invalid(field: &'static str, value: &str) -> InvalidRoute {
    InvalidRoute::Value { field, value: value.to_owned() }
}

fn ensure(valid: bool, field: &'static str, value: &str) -> Result<(), InvalidRoute> {
    if valid { Ok(()) } else { Err(invalid(field, value)) }
}

fn validate_match(matches: &Match) -> Result<(), InvalidRoute> {
    match &matches.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => ensure(normalize_path(path).is_some(), "path", path)?,
        PathMatch::Regex(pattern) => drop(compile_regex(pattern)?),
    }
    if let Some(method) = &matches.method {
        ensure(method.parse::<Method>().is_ok(), "method", method)?;
    }

    for header in &matches.headers {
        parse_header_name(&header.name)?;
    }
    for field in matches.headers.iter().chain(&matches.query) {
        if let ValueMatch::Regex(pattern) = &field.value {
            compile_regex(pattern)?;
        }
    }
    Ok(())
}

fn validate_modifier(modifier: &HeaderModifier) -> Result<(), InvalidRoute> {
    let headers = || modifier.set.iter().chain(&modifier.add);
    for name in headers().map(|header| &header.name).chain(&modifier.remove) {
        let name = parse_header_name(name)?;
        if FRAMING_HEADERS.contains(&name) {
            return Err(InvalidRoute::FramingHeader(name));
        }
    }
    headers().try_for_each(|header| parse_header_value(&header.value).map(drop))
}

fn validate_redirect(redirect: &Redirect) -> Result<(), InvalidRoute> {
    let status = redirect.status_code;
    ensure(matches!(status, 301..=303 | 307 | 308), "redirect status", &status.to_string())?;
    if let Some(scheme) = &redirect.scheme {
        ensure(matches!(scheme.as_str(), "http" | "https"), "redirect scheme", scheme)?;
    }
    redirect.hostname.as_deref().map_or(Ok(()), validate_hostname)
}

fn validate_hostname(name: &str) -> Result<(), InvalidRoute> {
    ensure(name.parse::<Authority>().is_ok_and(|authority| authority.host() == name), "hostname", name)
}

fn validate_path_modifier(modifier: &PathModifier, matched: &PathMatch) -> Result<(), InvalidRoute> {
    let path = match (modifier, matched) {
        (PathModifier::ReplaceFullPath(path), _) | (PathModifier::ReplacePrefixMatch(path), PathMatch::Prefix(_)) => {
            path
        }
        (PathModifier::ReplacePrefixMatch(_), _) => return Err(InvalidRoute::NoPrefixMatch),
    };
    let is_path_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:@".contains(&byte);
    ensure((path.is_empty() || path.starts_with('/')) && path.bytes().all(is_path_byte), "path", path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_routes_are_rejected_with_the_offending_value() {
        let cases = [
            (json!({"match": {"path": {"regex": "a)|(b"}}}), r#"invalid regular expression "a)|(b": unopened group"#),
            (json!({"match": {"path": {"prefix": "a"}}}), r#"invalid path "a""#),
            (json!({"requestHeaders": {"remove": ["Content-Length"]}}), "the header content-length cannot be modified"),
            (json!({"responseHeaders": {"add": [{"name": "a", "value": "b\nc"}]}}), r#"invalid header value "b\nc""#),
            (json!({"redirect": {"statusCode": 200}}), r#"invalid redirect status "200""#),
            (json!({"rewrite": {"hostname": "user@host"}}), r#"invalid hostname "user@host""#),
            (json!({"rewrite": {"path": {"replaceFullPath": "/a?b"}}}), r#"invalid path "/a?b""#),
            (
                json!({"match": {"path": {"exact": "/a"}}, "rewrite": {"path": {"replacePrefixMatch": "/"}}}),
                "ReplacePrefixMatch requires a PathPrefix match",
            ),
        ];

        for (route, message) in cases {
            let route: Route = serde_json::from_value(route).expect("a route");
            assert_eq!(route.validate().expect_err(message).to_string(), message);
        }
    }

    #[test]
    fn regex_matches_the_whole_value() {
        let regex = compile_regex("a|b+").expect("valid");

        assert_eq!(["a", "bb", "ab", "ba"].map(|text| regex.is_match(text.as_bytes())), [true, true, false, false]);
    }
}
