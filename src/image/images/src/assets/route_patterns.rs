//! Patterns of URL paths, in the syntax of wrangler's `run_worker_first`.

use serde::{Deserialize, Serialize};

const PATTERNS_MAX: usize = 100;
const PATTERN_BYTES_MAX: usize = 100;

/// The reason that patterns are invalid.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    /// There are too many.
    #[error("there are more than {PATTERNS_MAX} route patterns")]
    TooMany,
    /// One has the wrong form.
    #[error("a route pattern starts with / or !/, and has at most {PATTERN_BYTES_MAX} bytes")]
    Syntax,
}

/// A set of paths. `*` stands for any text, including slashes. A pattern with a leading `!` excludes paths, whatever its position.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct RoutePatterns(Vec<String>);

impl TryFrom<Vec<String>> for RoutePatterns {
    type Error = PatternError;

    fn try_from(patterns: Vec<String>) -> Result<Self, PatternError> {
        let is_valid =
            |text: &String| text.len() <= PATTERN_BYTES_MAX && (text.starts_with('/') || text.starts_with("!/"));
        if patterns.len() > PATTERNS_MAX {
            return Err(PatternError::TooMany);
        }
        if patterns.iter().all(is_valid) { Ok(Self(patterns)) } else { Err(PatternError::Syntax) }
    }
}

impl RoutePatterns {
    /// Whether there is no pattern.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the patterns as they were given.
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }

    /// Whether the set has a decoded `path`.
    pub fn matches(&self, path: &str) -> bool {
        let mut exclusions = self.0.iter().filter_map(|pattern| pattern.strip_prefix('!'));
        self.0.iter().any(|pattern| matches(pattern, path)) && !exclusions.any(|pattern| matches(pattern, path))
    }
}

/// Takes the first occurrence of each literal part, so it never backtracks.
fn matches(pattern: &str, path: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = path.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)).is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    #[test]
    fn exclusion_wins_whatever_its_position() {
        let patterns = RoutePatterns::try_from(vec!["!/api/docs/*".to_owned(), "/api/*".to_owned()]).unwrap();
        assert_eq!(["/api/a/b", "/api/docs/a", "/api"].map(|path| patterns.matches(path)), [true, false, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn pattern_matches_like_its_regular_expression(pattern in "/[ab/*]{0,6}", path in "/[ab/]{0,6}") {
            let expected = regex::Regex::new(&format!("^{}$", pattern.replace('*', ".*"))).unwrap().is_match(&path);
            prop_assert_eq!(matches(&pattern, &path), expected);
        }
    }
}
