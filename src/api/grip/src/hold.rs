//! The `Grip-*` headers with which a response makes the proxy hold its connection.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, StatusCode};

use crate::{Error, KeepAlive, Subscription, timeout};

const PREFIX: &str = "grip-";
/// The ingress, like most proxies, waits 60 s for a response. A client whose poll ends early only repeats it.
const LONG_POLL_MAX: Duration = Duration::from_secs(55);
/// The header that selects the [`Mode`].
pub const HOLD: HeaderName = HeaderName::from_static("grip-hold");

/// The instructions of a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Instructions {
    /// Without a mode, the response is sent as it is.
    pub mode: Option<Mode>,
    /// Replaces the status of the response.
    pub status: Option<StatusCode>,
    /// The topics of the connection.
    pub subscriptions: Vec<Subscription>,
    /// The `user` that filters compare.
    pub user: Option<String>,
    /// For a stream.
    pub keep_alive: Option<KeepAlive<Bytes>>,
}

/// The way in which a connection is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The response is sent, and items extend its body.
    Stream,
    /// A long poll. The first item is sent instead of the response, unless this timeout passes.
    Response(Duration),
}

/// Returns whether `headers` has any `Grip-*` header.
pub fn has_instructions(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with(PREFIX))
}

impl Instructions {
    /// Removes the `Grip-*` headers, and parses them.
    ///
    /// # Errors
    /// Fails if one is malformed or not supported.
    pub fn take(headers: &mut HeaderMap) -> Result<Self, Error> {
        let mut this = Self::default();
        let mut seconds = None;
        for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with(PREFIX)) {
            let value = str::from_utf8(value.as_bytes()).map_err(|_| Error::Invalid("UTF-8 in a Grip header"))?;
            match name.as_str() {
                "grip-hold" => {
                    this.mode = Some(match value {
                        "stream" => Mode::Stream,
                        "response" => Mode::Response(Duration::ZERO),
                        _ => return Err(Error::Unsupported("Grip-Hold mode", value.to_owned())),
                    });
                }
                "grip-channel" => {
                    for element in split(value, ',') {
                        this.subscriptions.push(subscription(element)?);
                    }
                }
                "grip-timeout" => seconds = Some(value.parse().map_err(|_| Error::Invalid("Grip-Timeout"))?),
                "grip-status" => this.status = Some(status(value).ok_or(Error::Invalid("Grip-Status"))?),
                "grip-keep-alive" => this.keep_alive = Some(keep_alive(value)?),
                "grip-set-meta" => this.user = parameter(split(value, ','), "user").or(this.user),
                name => return Err(Error::Unsupported("header", name.to_owned())),
            }
        }

        if let Some(Mode::Response(duration)) = &mut this.mode {
            *duration = timeout(seconds).min(LONG_POLL_MAX);
        }
        let names: Vec<_> = headers.keys().filter(|name| name.as_str().starts_with(PREFIX)).cloned().collect();
        for name in names {
            headers.remove(name);
        }
        Ok(this)
    }
}

/// Returns the prefix of the messages for the client if `Sec-WebSocket-Extensions` has `grip`, and otherwise `None`.
pub fn message_prefix(extensions: &str) -> Option<String> {
    let extension = split(extensions, ',').find(|extension| split(extension, ';').next() == Some("grip"))?;
    Some(parameter(split(extension, ';'), "message-prefix").unwrap_or_else(|| "m:".to_owned()))
}

/// Parses `NAME; prev-id=ID; filter=FILTER`.
fn subscription(element: &str) -> Result<Subscription, Error> {
    let topic = split(element, ';').next().unwrap_or_default().to_owned();
    let parameters = || split(element, ';').skip(1);
    let filters = parameters().filter_map(|parameter| parameter.strip_prefix("filter="));
    Subscription::new(topic, parameter(parameters(), "prev-id"), filters)
}

/// Parses a code with an optional reason phrase.
fn status(value: &str) -> Option<StatusCode> {
    value.split(' ').next()?.parse().ok().filter(|status: &StatusCode| !status.is_informational())
}

/// Parses `CONTENT; format=FORMAT; timeout=SECONDS; mode=MODE`.
fn keep_alive(value: &str) -> Result<KeepAlive<Bytes>, Error> {
    let invalid = || Error::Invalid("Grip-Keep-Alive");
    let mut parts = value.split(';').map(str::trim);
    let content = parts.next().filter(|content| !content.is_empty()).ok_or_else(invalid)?;

    let content = match parameter(parts.clone(), "format").as_deref() {
        None | Some("raw") => content.as_bytes().to_vec(),
        Some("cstring") => unescape(content).ok_or_else(invalid)?.into_bytes(),
        Some("base64") => BASE64_STANDARD.decode(content)?,
        Some(format) => return Err(Error::Unsupported("keep-alive format", format.to_owned())),
    };
    let seconds = parameter(parts.clone(), "timeout").map(|seconds| seconds.parse()).transpose();
    KeepAlive::new(content.into(), seconds.map_err(|_| invalid())?, parameter(parts, "mode").as_deref())
}

/// Splits at each `separator` outside a quoted string, and drops empty parts.
fn split(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = move |character| {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' if is_quoted => is_escaped = true,
            '"' => is_quoted = !is_quoted,
            _ => return !is_quoted && character == separator,
        }
        false
    };
    text.split(is_separator).map(str::trim).filter(|part| !part.is_empty())
}

/// Returns the value of `name=VALUE` or `name="VALUE"`.
fn parameter<'a>(mut parameters: impl Iterator<Item = &'a str>, name: &str) -> Option<String> {
    let value = parameters.find_map(|parameter| parameter.strip_prefix(name)?.strip_prefix('='))?;
    let quoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
    Some(quoted.and_then(unescape).unwrap_or_else(|| value.to_owned()))
}

/// Resolves the backslash escapes that GRIP's libraries write.
fn unescape(text: &str) -> Option<String> {
    let mut characters = text.chars();
    let mut output = String::new();
    while let Some(character) = characters.next() {
        output.push(match character {
            '\\' => match characters.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                escaped @ ('\\' | '"') => escaped,
                _ => return None,
            },
            _ => character,
        });
    }
    Some(output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Filter;

    fn take(pairs: &[(&'static str, &str)]) -> Result<(Instructions, HeaderMap), Error> {
        let mut headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Ok((Instructions::take(&mut headers)?, headers))
    }

    #[test]
    fn instructions_are_parsed_and_removed() {
        let (instructions, rest) = take(&[
            ("grip-hold", "stream"),
            ("grip-channel", "a; prev-id=7; filter=skip-self, b"),
            ("grip-channel", "c"),
            ("grip-keep-alive", r":\n\n; format=cstring; timeout=20"),
            ("grip-set-meta", r#"role="a, user=b", user="x\"y""#),
            ("grip-status", "304 Not Modified"),
            ("content-type", "text/event-stream"),
        ])
        .unwrap();

        assert_eq!(Vec::from_iter(rest.keys()), ["content-type"]);
        assert_eq!(instructions.mode, Some(Mode::Stream));
        assert_eq!(instructions.status, Some(StatusCode::NOT_MODIFIED));
        assert_eq!(instructions.user.as_deref(), Some("x\"y"));
        assert_eq!(Vec::from_iter(instructions.subscriptions.iter().map(|it| it.topic.as_str())), ["a", "b", "c"]);
        assert_eq!(instructions.subscriptions[0].previous_id.as_deref(), Some("7"));
        assert_eq!(instructions.subscriptions[0].filters, [Filter::SkipSelf]);
        let keep_alive = KeepAlive { content: ":\n\n".into(), interval: Duration::from_secs(20), only_when_idle: true };
        assert_eq!(instructions.keep_alive, Some(keep_alive));
    }

    #[test]
    fn long_poll_has_the_default_or_the_given_timeout() {
        let mode = |pairs: &[_]| take(pairs).unwrap().0.mode;

        assert_eq!(mode(&[("grip-hold", "response")]), Some(Mode::Response(Duration::from_secs(55))));
        for (value, seconds) in [("9", 9), ("65", 55)] {
            let expected = Mode::Response(Duration::from_secs(seconds));
            assert_eq!(mode(&[("grip-timeout", value), ("grip-hold", "response")]), Some(expected));
        }
    }

    #[test]
    fn instruction_that_cannot_be_followed_is_rejected() {
        for pair in [
            ("grip-hold", "forever"),
            ("grip-link", "</next>; rel=next"),
            ("grip-channel", "a; filter=require-sub"),
            ("grip-timeout", "-1"),
            ("grip-status", "101"),
            ("grip-keep-alive", r"\q; format=cstring"),
        ] {
            assert!(take(&[pair]).is_err(), "{pair:?}");
        }
    }

    #[test]
    fn message_prefix_needs_the_extension() {
        assert_eq!(message_prefix("permessage-deflate"), None);
        assert_eq!(message_prefix("other, grip").as_deref(), Some("m:"));
        assert_eq!(message_prefix(r#"grip; message-prefix="""#).as_deref(), Some(""));
    }
}
