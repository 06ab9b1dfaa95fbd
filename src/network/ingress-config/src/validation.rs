//! Checks that a proxy can apply a route. The controller reports failures in the route's status.

use http::{HeaderName, HeaderValue, Method, header, uri::Authority};
use regex::bytes::{Regex, RegexBuilder};

use crate::{
    BasicAuth, Cors, DirectResponse, ExternalAuth, HeaderModifier, Match, PathMatch, PathModifier, RateLimit, Redirect,
    Retry, Route, Template, ValueMatch, normalize_path,
};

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
    /// A line of an htpasswd file is unusable. It is not quoted, because it may hold a password.
    #[error("invalid htpasswd entry in line {line}: {reason}")]
    Htpasswd {
        /// Starts at 1.
        line: usize,
        /// The defect.
        reason: &'static str,
    },
    /// An htpasswd file is empty.
    #[error("the htpasswd file has no users")]
    NoUsers,
    /// A template names an nginx variable that the proxy does not provide.
    #[error("unsupported variable ${0}")]
    Variable(String),
}

impl Route {
    /// Checks the route's expressions, headers, paths, host names, credentials and limits.
    ///
    /// # Errors
    /// Returns the first invalid value.
    pub fn validate(&self) -> Result<(), InvalidRoute> {
        validate_match(&self.matches)?;

        let of_backends =
            self.backends.iter().flat_map(|backend| [&backend.request_headers, &backend.response_headers]);
        of_backends.chain([&self.request_headers, &self.response_headers]).try_for_each(validate_modifier)?;

        self.basic_auth.iter().try_for_each(BasicAuth::validate)?;
        self.external_auth.iter().try_for_each(ExternalAuth::validate)?;
        self.rate_limit.iter().try_for_each(RateLimit::validate)?;
        self.cors.iter().try_for_each(Cors::validate)?;
        self.hsts.as_deref().map(parse_header_value).transpose()?;
        for text in self.location_rewrite.iter().flat_map(|rewrite| [&rewrite.from, &rewrite.to]) {
            ensure(!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()), "URL prefix", text)?;
            Template::parse(text)?;
        }

        self.validate_traffic()?;
        self.retry.iter().try_for_each(validate_retry)?;

        self.direct_response.iter().try_for_each(validate_direct_response)?;
        self.redirect.iter().try_for_each(validate_redirect)?;
        self.rewrite.hostname.as_deref().map_or(Ok(()), validate_authority)?;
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
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid("header value", value))
}

pub(crate) fn invalid(field: &'static str, value: &str) -> InvalidRoute {
    InvalidRoute::Value { field, value: value.to_owned() }
}

pub(crate) fn ensure(valid: bool, field: &'static str, value: &str) -> Result<(), InvalidRoute> {
    if valid { Ok(()) } else { Err(invalid(field, value)) }
}

fn validate_match(matches: &Match) -> Result<(), InvalidRoute> {
    match &matches.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) => ensure(normalize_path(path).is_some(), "path", path)?,
        PathMatch::Regex(pattern) => {
            compile_regex(pattern)?;
        }
    }
    matches.excluded_path.as_deref().map(compile_regex).transpose()?;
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
        parse_modifiable_header(name)?;
    }
    headers().try_for_each(|header| parse_header_value(&header.value).map(drop))
}

pub(crate) fn parse_modifiable_header(name: &str) -> Result<HeaderName, InvalidRoute> {
    let name = parse_header_name(name)?;
    if FRAMING_HEADERS.contains(&name) { Err(InvalidRoute::FramingHeader(name)) } else { Ok(name) }
}

fn validate_retry(retry: &Retry) -> Result<(), InvalidRoute> {
    retry.codes.iter().try_for_each(|code| ensure(matches!(code, 200..=599), "retry status", &code.to_string()))
}

fn validate_direct_response(response: &DirectResponse) -> Result<(), InvalidRoute> {
    let status = response.status_code;
    ensure(matches!(status, 200..=599), "response status", &status.to_string())?;
    let allows_body = !matches!(status, 204 | 205 | 304);
    ensure(allows_body || response.body.is_empty(), "status for a response with a body", &status.to_string())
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

fn validate_authority(authority: &str) -> Result<(), InvalidRoute> {
    let without_port = authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    validate_hostname(without_port.map_or(authority, |(name, _)| name))
}

fn validate_path_modifier(modifier: &PathModifier, matched: &PathMatch) -> Result<(), InvalidRoute> {
    let path = match (modifier, matched) {
        (PathModifier::ReplaceFullPath(path), _) | (PathModifier::ReplacePrefixMatch(path), PathMatch::Prefix(_)) => {
            path
        }
        (PathModifier::Substitute(target), _) => return validate_substitution(target),
        (PathModifier::ReplacePrefixMatch(_), _) => return Err(InvalidRoute::NoPrefixMatch),
    };
    ensure((path.is_empty() || path.starts_with('/')) && path.bytes().all(is_path_byte), "path", path)
}

fn validate_substitution(target: &str) -> Result<(), InvalidRoute> {
    let has_only_groups = target.split('$').skip(1).all(|rest| matches!(rest.as_bytes(), [b'0'..=b'9', ..]));
    let has_valid_bytes = target.bytes().all(|byte| is_path_byte(byte) || byte == b'?');
    let path = target.split('?').next().unwrap_or_default();
    let is_valid_path = path.starts_with(['/', '$']) && normalize_path(&format!("/{path}")).is_some();
    let has_parent_segment = path.split('/').any(|segment| segment == "..");
    ensure(has_only_groups && has_valid_bytes && is_valid_path && !has_parent_segment, "rewrite target", target)
}

fn is_path_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:@".contains(&byte)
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
            (json!({"rewrite": {"path": {"substitute": "/$host"}}}), r#"invalid rewrite target "/$host""#),
            (json!({"rewrite": {"path": {"substitute": "/a b"}}}), r#"invalid rewrite target "/a b""#),
            (json!({"hsts": "a\nb"}), r#"invalid header value "a\nb""#),
            (json!({"directResponse": {"statusCode": 101, "body": ""}}), r#"invalid response status "101""#),
            (json!({"retry": {"codes": [1000]}}), r#"invalid retry status "1000""#),
            (json!({"rateLimit": {"perSecond": 0}}), r#"invalid rate limit "0""#),
            (json!({"cors": {"allowOrigins": ["a.test"]}}), r#"invalid CORS origin "a.test""#),
            (json!({"basicAuth": {"realm": "", "htpasswd": "# nobody"}}), "the htpasswd file has no users"),
            (json!({"externalAuth": {"url": "http://a/$args"}}), "unsupported variable $args"),
            (json!({"externalAuth": {"url": "ftp://a/"}}), r#"invalid authentication URL "ftp://a/""#),
            (json!({"externalAuth": {"url": "http://$http_a/"}}), r#"invalid authentication URL "http://$http_a/""#),
            (
                json!({"externalAuth": {"url": "http://a", "responseHeaders": ["Host"]}}),
                "the header host cannot be modified",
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
