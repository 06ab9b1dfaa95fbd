//! Maps request paths to components.
//!
//! Routes are compared segment by segment, from the left: a literal beats a `:parameter`, which beats the trailing
//! wildcard `/...`. Of equivalent routes the last one wins. Leading and trailing slashes are not significant.

use std::sync::Arc;

use crate::{AppError, RouteMatch};

/// The HTTP routes of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Router {
    base: String,
    /// The triggers in manifest order. A private endpoint has no pattern.
    triggers: Vec<(Option<String>, RouteTarget)>,
    /// In order of precedence.
    routes: Vec<Arc<Route>>,
}

/// The handler of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteTarget {
    /// The component with this ID.
    Component(String),
    /// A fixed response.
    Static {
        /// A final status code, from 200 to 999.
        status: u16,
        /// Valid header names and values.
        headers: Vec<(String, String)>,
        /// The response body.
        body: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub base: String,
    /// The pattern as written in the manifest.
    pub raw: String,
    /// The pattern with the base, and without a trailing slash.
    pub based: String,
    pub target: RouteTarget,
    /// Each segment is split at dots, as in `:name.json`.
    segments: Vec<Vec<Part>>,
    wildcard: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Literal(String),
    Parameter(String),
}

/// The elements of a route, in order of precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Literal,
    Parameter,
    Dot,
    Slash,
    End,
    Wildcard,
}

impl Router {
    pub(crate) fn new(base: &str, triggers: Vec<(Option<String>, RouteTarget)>) -> Result<Self, AppError> {
        let public = triggers.iter().rev().filter_map(|(pattern, target)| Some((pattern.as_ref()?, target)));
        let public = public.map(|(pattern, target)| Route::parse(base, pattern, target.clone()));
        let mut routes = public.collect::<Result<Vec<_>, _>>()?;

        // The sort is stable, so the last of equivalent routes stays first.
        routes.sort_by_cached_key(Route::rank);
        Ok(Self { base: base.to_owned(), triggers, routes: routes.into_iter().map(Arc::new).collect() })
    }

    /// Finds the route for a percent-encoded request path without its query.
    pub fn route(&self, path: &str) -> Option<RouteMatch> {
        self.routes.iter().find_map(|route| route.matches(path))
    }

    /// Returns the prefix of all routes, `/` by default.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Returns the route patterns, without the base, and their targets in manifest order. A private endpoint has no
    /// pattern.
    pub fn triggers(&self) -> impl Iterator<Item = (Option<&str>, &RouteTarget)> {
        self.triggers.iter().map(|(pattern, target)| (pattern.as_deref(), target))
    }
}

impl Route {
    /// Returns the route `/...`.
    pub fn catch_all(target: RouteTarget) -> Self {
        let raw = "/...".to_owned();
        Self { base: "/".to_owned(), based: raw.clone(), raw, target, segments: Vec::new(), wildcard: true }
    }

    fn parse(base: &str, raw: &str, target: RouteTarget) -> Result<Self, AppError> {
        let pieces = [base, raw].map(|piece| piece.trim_matches('/'));
        let based: String = pieces.iter().filter(|piece| !piece.is_empty()).flat_map(|piece| ["/", *piece]).collect();
        if based.contains(char::is_control) {
            return Err(AppError::invalid("route", raw, "control characters are not allowed"));
        }

        let prefix = based.strip_suffix("/...").or_else(|| based.strip_suffix("/*"));
        let segments = prefix.unwrap_or(&based).split('/').filter(|segment| !segment.is_empty());
        let segments = segments
            .map(|segment| segment.split('.').map(Part::parse).collect())
            .collect::<Result<Vec<Vec<Part>>, _>>()
            .map_err(|problem| AppError::invalid("route", raw, problem))?;
        let wildcard = prefix.is_some();
        Ok(Self { base: base.to_owned(), raw: raw.to_owned(), based, target, segments, wildcard })
    }

    fn rank(&self) -> Vec<Rank> {
        let mut ranks = Vec::new();
        for segment in &self.segments {
            // A literal segment beats every segment with a parameter, however many dots either has.
            if segment.iter().all(|part| matches!(part, Part::Literal(_))) {
                ranks.push(Rank::Literal);
                continue;
            }
            ranks.push(Rank::Parameter);
            for part in segment {
                ranks.extend([
                    Rank::Dot,
                    if matches!(part, Part::Literal(_)) { Rank::Literal } else { Rank::Parameter },
                ]);
            }
            ranks.push(Rank::Slash);
        }

        ranks.push(if self.wildcard { Rank::Wildcard } else { Rank::End });
        ranks
    }

    fn matches(self: &Arc<Self>, path: &str) -> Option<RouteMatch> {
        let mut rest = path.trim_matches('/');
        let mut parameters = Vec::new();
        for parts in &self.segments {
            let (segment, after) = rest.split_once('/').unwrap_or((rest, ""));
            let mut values = segment.splitn(parts.len(), '.');
            for part in parts {
                match (part, values.next()?) {
                    (Part::Literal(literal), value) if literal == value => {}
                    (Part::Parameter(name), value) if !value.is_empty() => {
                        parameters.push((name.clone(), value.to_owned()));
                    }
                    _ => return None,
                }
            }
            rest = after;
        }

        let slash = if path.ends_with('/') { "/" } else { "" };
        let path_info = match (self.wildcard, rest) {
            (false, "") => String::new(),
            (false, _) => return None,
            (true, "") => slash.to_owned(),
            (true, rest) => format!("/{rest}{slash}"),
        };
        Some(RouteMatch { route: self.clone(), parameters, path_info })
    }
}

impl Part {
    fn parse(text: &str) -> Result<Self, &'static str> {
        // The name becomes part of a header name.
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        match text.strip_prefix(':') {
            Some(name) if !name.is_empty() && name.bytes().all(is_name_byte) => Ok(Self::Parameter(name.to_owned())),
            Some(_) => Err("a parameter needs a name of letters, digits, '-' and '_', as in \"/users/:id\""),
            None if text.starts_with('*') => Err("a wildcard is allowed only at the end, as in \"/files/...\""),
            None => Ok(Self::Literal(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    /// Builds a router in which each route's component ID is its index.
    fn router(base: &str, patterns: &[impl ToString]) -> Result<Router, AppError> {
        let trigger = |(index, pattern): (usize, String)| (Some(pattern), RouteTarget::Component(index.to_string()));
        Router::new(base, patterns.iter().map(ToString::to_string).enumerate().map(trigger).collect())
    }

    fn winner(router: &Router, path: &str) -> Option<usize> {
        match router.route(path)?.target() {
            RouteTarget::Component(id) => id.parse().ok(),
            RouteTarget::Static { .. } => None,
        }
    }

    #[test]
    fn literal_beats_parameter_beats_wildcard() {
        let patterns = ["/a/b.json", "/a/:x.json", "/a/:x", "/a", "/a/...", "/:x/b", "/..."];
        let router = router("/", &patterns).expect("valid routes");
        let paths = ["/a/b.json", "/a/c.json", "/a/b", "/a/", "/a/b/c", "/c/b", "/ab"];
        for (index, path) in paths.iter().enumerate() {
            assert_eq!(winner(&router, path), Some(index), "{path}");
        }
    }

    #[test]
    fn path_info_keeps_the_trailing_slash() {
        let router = router("/base/", &["files/..."]).expect("valid routes");
        for rest in ["", "/", "/a", "/a/b/", "/a//b"] {
            assert_eq!(router.route(&format!("/base/files{rest}")).expect("a match").path_info, rest);
        }
        assert!(router.route("/files/a").is_none());
    }

    #[test]
    fn private_endpoint_has_no_route() {
        let router = Router::new("/", vec![(None, RouteTarget::Component("a".to_owned()))]).expect("valid routes");
        assert!(router.route("/").is_none());
    }

    #[test]
    fn malformed_patterns_are_rejected() {
        for pattern in ["/:", "/:a b", "/*/a", "/*rest", "/a\nb"] {
            assert!(router("/", &[pattern]).is_err(), "{pattern:?}");
        }
    }

    /// Scores each segment of `path`, and its end. A higher score is more specific.
    fn score(pattern: &[&str], wildcard: bool, path: &[&str]) -> Option<Vec<u8>> {
        if path.len() < pattern.len() || (path.len() > pattern.len() && !wildcard) {
            return None;
        }
        let score = |index: usize| match pattern.get(index) {
            Some(&":p") => Some(1),
            Some(literal) => (*literal == path[index]).then_some(2),
            None => Some(u8::from(!wildcard)),
        };
        (0..=path.len()).map(score).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn most_specific_route_wins_and_the_last_breaks_ties(
            routes in vec((vec(select(vec!["a", "b", ":p"]), 0..4), any::<bool>()), 0..12),
            path in vec(select(vec!["a", "b", "c"]), 0..4),
        ) {
            let text = |(segments, wildcard): &(Vec<&str>, bool)| {
                format!("/{}{}", segments.join("/"), if *wildcard { "/..." } else { "" })
            };
            let router = router("/", &routes.iter().map(text).collect::<Vec<_>>()).expect("valid routes");
            let scores = routes.iter().enumerate().filter_map(|(index, (segments, wildcard))| {
                Some((score(segments, *wildcard, &path)?, index))
            });
            prop_assert_eq!(winner(&router, &format!("/{}", path.join("/"))), scores.max().map(|(_, index)| index));
        }

        #[test]
        fn catch_all_matches_any_path(pattern in "[/:.*aé]{0,8}", path in "[/.aé%]{0,8}") {
            if let Ok(router) = router("/", &[pattern.as_str(), "/..."]) {
                prop_assert!(router.route(&path).is_some());
            }
        }
    }
}
