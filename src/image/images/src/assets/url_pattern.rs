//! The URL patterns of `_headers` and `_redirects`, in which `*` matches any text and `:name` a part of one segment.

use std::sync::LazyLock;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use regex::{Captures, Regex};

/// The characters of a segment that could end it, or change the meaning of a URL or header into which it is substituted.
const ESCAPED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'/').add(b'<').add(b'>').add(b'?').add(b'\\');
/// The name by which a template refers to `*`.
const SPLAT: &str = "splat";

static WILDCARD: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\*|:([A-Za-z][A-Za-z0-9_]*)").expect("a valid pattern"));

pub(super) enum UrlPattern {
    Exact(String),
    Wildcards(Regex),
}

/// The text that a pattern's wildcards matched.
pub(super) struct Placeholders<'a>(Option<Captures<'a>>);

impl UrlPattern {
    /// Parses a path, or a host followed by a path.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains(['?', '#']) {
            return Err("a pattern cannot have a query or a fragment");
        }
        let text = canonical(text);
        if !WILDCARD.is_match(&text) {
            return Ok(Self::Exact(text));
        }

        let path_start = text.find('/').unwrap_or(text.len());
        let mut expression = String::from("^");
        let mut position = 0;
        for wildcard in WILDCARD.find_iter(&text) {
            expression += &regex::escape(&text[position..wildcard.start()]);
            expression += &match wildcard.as_str().strip_prefix(':') {
                None => format!("(?<{SPLAT}>.*)"),
                Some(name) if wildcard.start() < path_start => format!("(?<{name}>[^/.]+)"),
                Some(name) => format!("(?<{name}>[^/]+)"),
            };
            position = wildcard.end();
        }
        expression += &regex::escape(&text[position..]);
        expression.push('$');
        Regex::new(&expression).map(Self::Wildcards).map_err(|_| "a pattern can have `*` and each placeholder once")
    }

    /// Matches a [`canonical`] URL.
    pub fn matches<'a>(&self, url: &'a str) -> Option<Placeholders<'a>> {
        match self {
            Self::Exact(text) => (text == url).then_some(Placeholders(None)),
            Self::Wildcards(regex) => Some(Placeholders(Some(regex.captures(url)?))),
        }
    }
}

impl Placeholders<'_> {
    /// Replaces each `:name` of `template` that the pattern has.
    pub fn substitute(&self, template: &str) -> String {
        let Some(matched) = &self.0 else { return template.to_owned() };
        let value = |wildcard: &Captures<'_>| {
            let value = wildcard.get(1).and_then(|name| matched.name(name.as_str()));
            value.map_or(&wildcard[0], |value| value.as_str()).to_owned()
        };
        WILDCARD.replace_all(template, value).into_owned()
    }
}

/// Returns the one percent-encoding of a path by which it is matched, so that `/%61dmin` does not evade a rule for `/admin`.
pub(super) fn canonical(path: &str) -> String {
    let encode = |segment| percent_encode(&Vec::from_iter(percent_decode_str(segment)), ESCAPED).to_string();
    Vec::from_iter(path.split('/').map(encode)).join("/")
}

/// Returns the trimmed lines of a rules file with their numbers, apart from blank ones and comments.
pub(super) fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}
