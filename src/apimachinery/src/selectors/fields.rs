//! Field selectors: `metadata.name=a,status.phase!=Running`.

use std::fmt;

use super::SelectorError;

/// One term of a field selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldRequirement {
    /// The path of the field, such as `status.phase`.
    pub field: String,
    /// `true` for `=` and `==`, `false` for `!=`.
    pub equal: bool,
    /// The value to compare with, unescaped.
    pub value: String,
}

/// A conjunction of field requirements.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector(Vec<FieldRequirement>);

impl FieldSelector {
    /// Parses the `fieldSelector` query syntax.
    ///
    /// # Errors
    /// Returns the Kubernetes message for a syntax error.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let mut parts = split_terms(text);
        parts.sort_unstable();
        let mut terms = Vec::new();
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let Some((field, equal, value)) = split_term(part) else {
                return Err(SelectorError::new(format!("invalid selector: '{text}'; can't understand '{part}'")));
            };
            terms.push(FieldRequirement { field: field.to_owned(), equal, value: unescape(value)? });
        }
        Ok(Self(terms))
    }

    /// Iterates over the terms as `(field, equal, value)`.
    pub fn requirements(&self) -> impl Iterator<Item = (&str, bool, &str)> {
        self.0.iter().map(|term| (term.field.as_str(), term.equal, term.value.as_str()))
    }

    /// Returns whether the selector has no terms, and so matches everything.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the fields that `field` looks up satisfy every term. A missing field is the empty string.
    pub fn matches<'a>(&self, field: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|term| (field(&term.field).unwrap_or_default() == term.value) == term.equal)
    }

    /// Returns the value that `field` is required to equal, if any (upstream: `RequiresExactMatch`).
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.0.iter().find(|term| term.equal && term.field == field).map(|term| term.value.as_str())
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, term) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            let operator = if term.equal { "=" } else { "!=" };
            let value = term.value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
            write!(f, "{comma}{}{operator}{value}", term.field)?;
        }
        Ok(())
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    let (mut terms, mut start, mut escaped) = (Vec::new(), 0, false);
    for (index, c) in text.char_indices() {
        if escaped {
            escaped = false;
        } else if c == '\\' {
            escaped = true;
        } else if c == ',' {
            terms.push(&text[start..index]);
            start = index + 1;
        }
    }

    terms.push(&text[start..]);
    terms
}

fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    for (index, _) in term.char_indices() {
        let (field, rest) = term.split_at(index);
        for (operator, equal) in [("!=", false), ("==", true), ("=", true)] {
            if let Some(value) = rest.strip_prefix(operator) {
                return Some((field, equal, value));
            }
        }
    }
    None
}

fn unescape(value: &str) -> Result<String, SelectorError> {
    let invalid =
        |sequence: &str| SelectorError::new(format!("invalid field selector: invalid escape sequence: {sequence}"));
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                Some(other) => return Err(invalid(&format!("\\{other}"))),
                None => return Err(invalid("\\")),
            },
            ',' | '=' => {
                let message = format!("invalid field selector: unescaped character in value: {}", c as u32);
                return Err(SelectorError::new(message));
            }
            c => out.push(c),
        }
    }

    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_terms_and_operators() {
        let selector = FieldSelector::parse("metadata.name=a,status.phase!=Running,x==1").expect("valid selector");
        let terms: Vec<_> = selector.requirements().collect();
        assert_eq!(terms, [("metadata.name", true, "a"), ("status.phase", false, "Running"), ("x", true, "1")]);
        assert_eq!(selector.exact("metadata.name"), Some("a"));
        assert!(selector.matches(|field| Some(if field == "metadata.name" { "a" } else { "1" })));
        assert!(!selector.matches(|_| None));
    }

    #[test]
    fn commas_in_values_are_escaped() {
        let selector = FieldSelector::parse("a=b\\,c\\=d").expect("valid selector");
        assert_eq!(selector.exact("a"), Some("b,c=d"));
        assert_eq!(selector.to_string(), "a=b\\,c\\=d");
    }

    #[test]
    fn syntax_errors_have_upstream_messages() {
        let error = FieldSelector::parse("nonsense").expect_err("invalid selector");
        assert_eq!(error.to_string(), "invalid selector: 'nonsense'; can't understand 'nonsense'");
        let error = FieldSelector::parse("a=b\\x").expect_err("invalid selector");
        assert_eq!(error.to_string(), "invalid field selector: invalid escape sequence: \\x");
        assert!(FieldSelector::parse("").expect("everything").is_empty());
    }
}
