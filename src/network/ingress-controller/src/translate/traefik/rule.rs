//! Parses the rules of Traefik 2 and 3, such as ``Host(`a.test`) && PathPrefix(`/admin`)``.
//!
//! The result covers at least the requests that the rule matches. Negations, and matchers for anything but the host and the
//! path, count as true.

use std::cmp::max;

/// A rule with more alternatives counts as one that matches every request.
const MAX_TERMS: usize = 256;
const MAX_DEPTH: usize = 32;

/// One alternative of a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Term {
    pub host: HostCondition,
    pub path: PathCondition,
}

/// Of two conditions that must both hold, the greater one is used.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostCondition {
    #[default]
    Any,
    Regex(String),
    Name(String),
}

/// Ordered like [`HostCondition`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathCondition {
    #[default]
    Any,
    Prefix(String),
    Regex(String),
    Exact(String),
}

#[derive(Debug, thiserror::Error)]
#[error("invalid rule")]
pub struct InvalidRule;

/// Returns the alternatives of a rule, of which there is at least one.
pub fn parse(rule: &str) -> Result<Vec<Term>, InvalidRule> {
    let mut parser = Parser { rest: rule };
    let terms = parser.disjunction(0)?;
    if parser.rest.trim().is_empty() { Ok(terms) } else { Err(InvalidRule) }
}

/// Returns a term for each host that an invalid rule names, or one for all hosts if it may match others.
pub fn salvage_hosts(rule: &str) -> Vec<Term> {
    let names = rule.split("Host(`").skip(1).filter_map(|rest| rest.split_once("`)"));
    let terms: Vec<_> = names.map(|(name, _)| term("host", name.to_owned())).collect();
    if terms.is_empty() || rule.contains(['|', '!', ',']) { vec![Term::default()] } else { terms }
}

/// `matcher` is in lower case.
fn term(matcher: &str, argument: String) -> Term {
    let mut term = Term::default();
    match matcher {
        "host" | "hostheader" => term.host = HostCondition::Name(argument),
        "hostregexp" => term.host = HostCondition::Regex(argument),
        "path" => term.path = PathCondition::Exact(argument),
        "pathprefix" => term.path = PathCondition::Prefix(argument),
        "pathregexp" => term.path = PathCondition::Regex(argument),
        _ => {}
    }
    term
}

fn limited(mut terms: Vec<Term>) -> Vec<Term> {
    terms.dedup();
    if terms.len() > MAX_TERMS { vec![Term::default()] } else { terms }
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn disjunction(&mut self, depth: usize) -> Result<Vec<Term>, InvalidRule> {
        let mut terms = self.conjunction(depth)?;
        while self.accept("||") {
            terms.extend(self.conjunction(depth)?);
            terms = limited(terms);
        }
        Ok(terms)
    }

    fn conjunction(&mut self, depth: usize) -> Result<Vec<Term>, InvalidRule> {
        let both = |one: &Term, other: &Term| Term {
            host: max(&one.host, &other.host).clone(),
            path: max(&one.path, &other.path).clone(),
        };

        let mut terms = self.operand(depth)?;
        while self.accept("&&") {
            let others = self.operand(depth)?;
            // Omitting an operand only adds requests.
            if terms.len() * others.len() <= MAX_TERMS {
                terms = terms.iter().flat_map(|one| others.iter().map(move |other| both(one, other))).collect();
            }
        }
        Ok(terms)
    }

    fn operand(&mut self, depth: usize) -> Result<Vec<Term>, InvalidRule> {
        if depth > MAX_DEPTH {
            return Err(InvalidRule);
        }
        if self.accept("!") {
            self.operand(depth + 1)?;
            return Ok(vec![Term::default()]);
        }

        let terms = if self.accept("(") { self.disjunction(depth + 1)? } else { self.matcher()? };
        self.expect(")")?;
        Ok(terms)
    }

    /// Stops before the closing parenthesis. Several arguments are alternatives, as in Traefik 2.
    fn matcher(&mut self) -> Result<Vec<Term>, InvalidRule> {
        let name = self.rest.trim_start();
        let (name, rest) = name.split_at(name.find(|it: char| !it.is_ascii_alphabetic()).ok_or(InvalidRule)?);
        let name = name.to_ascii_lowercase();
        self.rest = rest;
        self.expect("(")?;

        let mut terms = vec![term(&name, self.string()?)];
        while self.accept(",") {
            terms.push(term(&name, self.string()?));
        }
        Ok(limited(terms))
    }

    /// Parses one of Go's string literals. Only the escapes that JSON also has are supported.
    fn string(&mut self) -> Result<String, InvalidRule> {
        if self.accept("`") {
            let (value, rest) = self.rest.split_once('`').ok_or(InvalidRule)?;
            self.rest = rest;
            return Ok(value.to_owned());
        }

        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let value = strings.next().and_then(Result::ok).ok_or(InvalidRule)?;
        self.rest = self.rest.get(strings.byte_offset()..).ok_or(InvalidRule)?;
        Ok(value)
    }

    fn accept(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, token: &str) -> Result<(), InvalidRule> {
        if self.accept(token) { Ok(()) } else { Err(InvalidRule) }
    }
}

#[cfg(test)]
mod fuzz {
    use fuzzer::Fuzzer;
    use ingress_config::{Match, Route};

    use super::*;
    use crate::translate::traefik::{host_selector, path_match};

    #[test]
    fn traefik_rule() {
        let seeds = [
            "Host(`a.test`, `*.b.test`) && (PathPrefix(`/a/{b:.+}`) || !Path(\"/c\\u00e9\")) && ClientIP(`::1`)",
            "HostRegexp(`^.{1,3}\\.test$`) && PathRegexp(`(?i)\\.php$`) || Path(`/%41`) && Header(`a`, `b`)",
        ];
        Fuzzer::new("traefik_rule", seeds).run_text(|text| {
            let terms = parse(text).unwrap_or_else(|_| salvage_hosts(text));
            assert!(!terms.is_empty());
            for Term { host, path } in terms {
                host_selector(host);
                let matches = Match { path: path_match(path).0, ..Match::default() };
                assert_eq!(Route { matches, ..Route::default() }.validate(), Ok(()));
            }

            parse(text).map_err(|error| error.to_string())?;
            Ok(())
        });
    }
}
