//! The rules of a `_redirects` file, in Cloudflare's syntax: `SOURCE DESTINATION [STATUS]` on each line.

use http::{StatusCode, Uri};

use super::url_pattern::{UrlPattern, canonical, numbered_lines};

/// Cloudflare's limits.
const EXACT_RULES_MAX: usize = 2000;
const WILDCARD_RULES_MAX: usize = 100;
const LINE_BYTES_MAX: usize = 2000;
const STATUSES: [u16; 6] = [200, 301, 302, 303, 307, 308];

/// The valid rules of a file.
#[derive(Default)]
pub struct Redirects {
    rules: Vec<Rule>,
    wildcard_rules: usize,
}

struct Rule {
    source: UrlPattern,
    destination: String,
    status: StatusCode,
}

/// The result of a rule.
#[derive(Debug, PartialEq, Eq)]
pub enum Redirect {
    /// The response has this status and `Location`.
    To(StatusCode, String),
    /// The response is that of this percent-encoded path.
    Rewrite(String),
}

impl Redirects {
    /// The file's name at the top of an assets directory.
    pub const FILE_NAME: &str = "_redirects";

    /// Parses a file. Like Cloudflare, it skips an invalid line, whose number and fault it reports.
    pub fn parse(text: &str, mut report: impl FnMut(usize, &'static str)) -> Self {
        let mut redirects = Self::default();
        for (number, line) in numbered_lines(text) {
            if let Err(fault) = redirects.add(line) {
                report(number, fault);
            }
        }
        redirects
    }

    fn add(&mut self, line: &str) -> Result<(), &'static str> {
        if line.len() > LINE_BYTES_MAX {
            return Err("it is too long");
        }
        if self.wildcard_rules == WILDCARD_RULES_MAX || self.rules.len() - self.wildcard_rules == EXACT_RULES_MAX {
            return Err("there are too many rules");
        }

        let words = Vec::from_iter(line.split_whitespace().take_while(|word| !word.starts_with('#')));
        let (source, destination, status) = match words[..] {
            [source, destination] => (source, destination, "302"),
            [source, destination, status] => (source, destination, status),
            _ => return Err("a rule is a source, a destination and an optional status"),
        };
        let status = status.parse::<StatusCode>().ok().filter(|status| STATUSES.contains(&status.as_u16()));
        let status = status.ok_or("the status must be 200, 301, 302, 303, 307 or 308")?;

        let is_path = destination.starts_with('/');
        if !source.starts_with('/') {
            return Err("the source must be a path");
        }
        if !(is_path || destination.starts_with("https://") || destination.starts_with("http://"))
            || destination.contains(char::is_control)
        {
            return Err("the destination must be a path or a URL");
        }
        if status == StatusCode::OK && !is_path {
            return Err("status 200 needs a path as its destination");
        }
        // Netlify applies this idiom only to missing files. Here it would replace the page's scripts too.
        if status == StatusCode::OK && source.ends_with("/*") && destination.ends_with("/index.html") {
            return Err("it would hide the other files; for a single-page app, set `assets.fallback`");
        }

        let source = UrlPattern::parse(source)?;
        self.wildcard_rules += usize::from(matches!(source, UrlPattern::Wildcards(_)));
        self.rules.push(Rule { source, destination: destination.to_owned(), status });
        Ok(())
    }

    /// Applies the first rule that matches the path of `uri`.
    pub fn find(&self, uri: &Uri) -> Option<Redirect> {
        if self.rules.is_empty() {
            return None;
        }
        let path = canonical(uri.path());
        let (rule, placeholders) = self.rules.iter().find_map(|rule| Some((rule, rule.source.matches(&path)?)))?;

        let mut destination = placeholders.substitute(&rule.destination);
        // With `/old/* /:splat`, a request for `/old//example.com` must not be sent to that host.
        if rule.destination.starts_with('/') {
            destination = format!("/{}", destination.trim_start_matches('/'));
        }

        let (target, fragment) = destination.split_at(destination.find('#').unwrap_or(destination.len()));
        if rule.status == StatusCode::OK {
            return Some(Redirect::Rewrite(target.split('?').next().unwrap_or_default().to_owned()));
        }
        let query = uri.query().filter(|_| !target.contains('?')).map(|query| format!("?{query}")).unwrap_or_default();
        Some(Redirect::To(rule.status, format!("{target}{query}{fragment}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(rules: &str, uri: &str) -> Option<Redirect> {
        Redirects::parse(rules, |line, fault| panic!("line {line}: {fault}")).find(&uri.parse().expect("a URI"))
    }

    fn to(status: u16, location: &str) -> Option<Redirect> {
        Some(Redirect::To(StatusCode::from_u16(status).expect("a status"), location.to_owned()))
    }

    #[test]
    fn first_matching_rule_applies() {
        let rules = "# Moved\r\n/old /new 301 # for good\n\n/blog/:year/:slug.html /:year/:slug#top\n\
            /docs/* https://example.com:8443/:splat?from=old 308\n/café /cafe\n/v1/* /v2/:splat?a=b 200\n/* /home";
        for (uri, expected) in [
            ("/old?a=1", to(301, "/new?a=1")),
            ("/%6fld", to(301, "/new")),
            ("/blog/2026/a%20b.html?a=1", to(302, "/2026/a%20b?a=1#top")),
            ("/docs/a/b?a=1", to(308, "https://example.com:8443/a/b?from=old")),
            ("/caf%C3%A9", to(302, "/cafe")),
            ("/v1/a.js", Some(Redirect::Rewrite("/v2/a.js".to_owned()))),
            ("/blog/2026/a/b.html", to(302, "/home")),
        ] {
            assert_eq!(find(rules, uri), expected, "{uri}");
        }
        assert_eq!(find("/old /new", "/old/"), None);
    }

    #[test]
    fn request_cannot_select_the_host_or_the_query() {
        for (uri, expected) in [
            ("/old//example.com", "/example.com"),
            ("/old/%2Fexample.com", "/%2Fexample.com"),
            ("/old/%5Cexample.com", "/%5Cexample.com"),
            ("/old/a%3Fb%0D%0A", "/a%3Fb%0D%0A"),
            ("/old/:splat", "/:splat"),
        ] {
            assert_eq!(find("/old/* /:splat", uri), to(302, expected));
        }
    }

    #[test]
    fn invalid_line_is_reported_and_skipped() {
        let too_long = format!("/a /{}", "b".repeat(LINE_BYTES_MAX));
        let invalid = ["/a", "/a /b 404", "/a /b 301!", "a /b", "/a b", "/a?b /c", "/*/* /b", "/* /index.html 200"];
        for line in invalid.into_iter().chain(["/a https://example.com 200", "/a /b 302 Country=nz", &too_long]) {
            let mut reported = Vec::new();
            let redirects = Redirects::parse(&format!("\n{line}\n/x /y"), |number, _| reported.push(number));
            assert_eq!((reported, redirects.rules.len()), (vec![2], 1), "{line}");
        }
    }

    #[test]
    fn rules_beyond_the_limit_are_reported() {
        for (line, limit) in [("/a /b\n", EXACT_RULES_MAX), ("/a* /b\n", WILDCARD_RULES_MAX)] {
            let mut reported = Vec::new();
            Redirects::parse(&line.repeat(limit + 1), |number, _| reported.push(number));
            assert_eq!(reported, [limit + 1]);
        }
    }
}
