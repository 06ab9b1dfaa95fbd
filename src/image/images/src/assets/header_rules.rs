//! The rules of a `_headers` file, in Cloudflare's syntax: a URL pattern, followed by lines of `NAME: VALUE` or `! NAME`.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::url_pattern::{UrlPattern, canonical, numbered_lines};

/// Cloudflare's limits.
const RULES_MAX: usize = 100;
const LINE_BYTES_MAX: usize = 2000;
/// With [`RULES_MAX`], this stays below the capacity of a [`HeaderMap`].
const HEADERS_PER_RULE_MAX: usize = 100;
/// These frame the response.
const RESERVED_HEADERS: [&str; 5] = ["connection", "content-length", "content-range", "transfer-encoding", "upgrade"];

/// The valid rules of a file.
#[derive(Default)]
pub struct HeaderRules(Vec<Rule>);

struct Rule {
    pattern: UrlPattern,
    has_host: bool,
    removed: Vec<HeaderName>,
    added: Vec<(HeaderName, String)>,
}

impl HeaderRules {
    /// The file's name at the top of an assets directory.
    pub const FILE_NAME: &str = "_headers";

    /// Parses a file. Like Cloudflare, it skips an invalid line, whose number and fault it reports.
    pub fn parse(text: &str, mut report: impl FnMut(usize, &'static str)) -> Self {
        let mut rules = Vec::new();
        // The headers below an invalid pattern must not be added to the rule before it.
        let mut current = None;
        for (number, line) in numbered_lines(text) {
            let is_pattern = line.starts_with('/') || line.starts_with("https://") || line.starts_with("http://");
            if is_pattern {
                rules.extend(current.take());
            }

            let result = match &mut current {
                _ if line.len() > LINE_BYTES_MAX => Err("it is too long"),
                _ if is_pattern && rules.len() == RULES_MAX => Err("there are too many rules"),
                _ if is_pattern => Rule::parse(line).map(|rule| current = Some(rule)),
                Some(rule) => rule.add(line),
                None => Err("it follows no valid pattern"),
            };
            if let Err(fault) = result {
                report(number, fault);
            }
        }
        rules.extend(current);
        Self(rules)
    }

    /// Applies every rule that matches. A header replaces the server's own, and is added to that of an earlier rule.
    pub fn apply(&self, host: &str, path: &str, headers: &mut HeaderMap) {
        if self.0.is_empty() {
            return;
        }
        let host = host.to_ascii_lowercase();
        let url = canonical(&format!("{host}{path}"));
        let path = canonical(path);

        let mut added = HeaderMap::new();
        for rule in &self.0 {
            let Some(placeholders) = rule.pattern.matches(if rule.has_host { &url } else { &path }) else { continue };
            for name in &rule.removed {
                headers.remove(name);
                added.remove(name);
            }
            for (name, template) in &rule.added {
                if let Ok(value) = HeaderValue::try_from(placeholders.substitute(template).into_bytes()) {
                    added.append(name, value);
                }
            }
        }
        headers.extend(added);
    }
}

impl Rule {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let has_host = !line.starts_with('/');
        let pattern = if has_host { line.split_once("://").map_or(line, |(_, rest)| rest) } else { line };
        Ok(Self { pattern: UrlPattern::parse(pattern)?, has_host, removed: Vec::new(), added: Vec::new() })
    }

    fn add(&mut self, line: &str) -> Result<(), &'static str> {
        if self.removed.len() + self.added.len() == HEADERS_PER_RULE_MAX {
            return Err("its rule has too many headers");
        }
        if let Some(name) = line.strip_prefix('!') {
            self.removed.push(header_name(name)?);
            return Ok(());
        }

        let (name, value) = line.split_once(':').ok_or("a header is `NAME: VALUE` or `! NAME`")?;
        let value = value.trim();
        HeaderValue::from_bytes(value.as_bytes()).map_err(|_| "the header's value is invalid")?;
        self.added.push((header_name(name)?, value.to_owned()));
        Ok(())
    }
}

fn header_name(text: &str) -> Result<HeaderName, &'static str> {
    let name = HeaderName::try_from(text.trim()).map_err(|_| "the header's name is invalid")?;
    match name.as_str() {
        // As a header, it would publish the passwords.
        "basic-auth" => Err("Netlify's Basic-Auth is not supported"),
        name if RESERVED_HEADERS.contains(&name) => Err("only the server sets this header"),
        _ => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "\
/*
  X-Frame-Options: DENY
  Link: </a.css>
# Files with a hash in their name.
/assets/*
  Cache-Control: public, immutable
  ! X-Frame-Options
  Link: </:splat>
https://:branch.example.com/private/:name
  X-Robots-Tag: noindex, :branch, :name, :other
  ! ETag
";

    /// Returns the headers of a response that had two of the server's, sorted by name.
    fn apply(rules: &HeaderRules, host: &str, path: &str) -> Vec<String> {
        let own = [("cache-control", "no-cache"), ("etag", "1")];
        let own = own.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let mut headers = HeaderMap::from_iter(own);
        rules.apply(host, path, &mut headers);

        let mut headers = Vec::from_iter(&headers);
        headers.sort_by_key(|(name, _)| name.as_str());
        headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().expect("ASCII"))).collect()
    }

    #[test]
    fn value_may_have_non_ascii_text() {
        let rules = HeaderRules::parse("/*\n  X-Author: Zoë", |line, fault| panic!("line {line}: {fault}"));
        let mut headers = HeaderMap::new();

        rules.apply("host", "/", &mut headers);

        assert_eq!(headers["x-author"].as_bytes(), "Zoë".as_bytes());
    }

    #[test]
    fn all_matching_rules_apply_in_order() {
        let rules = HeaderRules::parse(RULES, |line, fault| panic!("line {line}: {fault}"));

        let page = ["cache-control: no-cache", "etag: 1", "link: </a.css>", "x-frame-options: DENY"];
        assert_eq!(apply(&rules, "example.com", "/"), page);
        assert_eq!(apply(&rules, "a.b.example.com", "/private/c"), page);

        let asset = ["cache-control: public, immutable", "etag: 1", "link: </a.css>", "link: </b/c%0A.js>"];
        assert_eq!(apply(&rules, "example.com", "/%61ssets/b/c%0a.js"), asset);

        let private = [page[0], page[2], page[3], "x-robots-tag: noindex, next, c, :other"];
        assert_eq!(apply(&rules, "Next.example.com", "/private/c"), private);
    }

    #[test]
    fn invalid_line_is_reported_and_skipped() {
        let text = "A: 1\n/*\n B: 2\n C\n D E: 3\n Content-Length: 0\n Basic-Auth: a:b\n F: \u{1}\n/*/*\n G: 4";
        let mut reported = Vec::new();
        let rules = HeaderRules::parse(text, |number, _| reported.push(number));

        assert_eq!(reported, [1, 4, 5, 6, 7, 8, 9, 10]);
        assert_eq!(apply(&rules, "", "/a/b"), ["b: 2", "cache-control: no-cache", "etag: 1"]);
    }

    #[test]
    fn rules_and_headers_beyond_the_limits_are_reported() {
        let rule = String::from_iter((0..=HEADERS_PER_RULE_MAX).map(|number| format!("H{number}: a\n")));
        let mut faults = 0;
        let rules = HeaderRules::parse(&format!("/\n{rule}").repeat(RULES_MAX + 1), |_, _| faults += 1);

        assert_eq!(faults, RULES_MAX + HEADERS_PER_RULE_MAX + 2);
        assert_eq!(apply(&rules, "", "/").len(), RULES_MAX * HEADERS_PER_RULE_MAX + 2);
    }
}
