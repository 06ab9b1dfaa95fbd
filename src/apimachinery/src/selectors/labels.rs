//! Label selectors, parsed from strings (`a=b,c in (d,e),!f`) or converted from objects (`matchLabels`,
//! `matchExpressions`).

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fmt, slice,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1;
use serde_json::Value;

use super::lexer::{Token, scan};
use crate::{
    field::{ErrorList, FieldError, Path},
    gotext,
    json::{array_field, str_field, strs_field},
    names,
};

/// An invalid label or field selector. The message matches Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(String);

impl SelectorError {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }
}

/// The relation between a label and the values of a requirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operator {
    /// The label is one of the values.
    In,
    /// The label is absent or is none of the values.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label equals the value (`=`).
    Equals,
    /// The label equals the value (`==`).
    DoubleEquals,
    /// The label is absent or differs from the value.
    NotEquals,
    /// The label is an integer greater than the value.
    GreaterThan,
    /// The label is an integer less than the value.
    LessThan,
}

impl Operator {
    /// Parses the `operator` of a `LabelSelectorRequirement` or `NodeSelectorRequirement`. Only the latter may use `Gt` and `Lt`.
    pub fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "In" => Self::In,
            "NotIn" => Self::NotIn,
            "Exists" => Self::Exists,
            "DoesNotExist" => Self::DoesNotExist,
            "Gt" => Self::GreaterThan,
            "Lt" => Self::LessThan,
            _ => return None,
        })
    }

    /// Returns whether a label's value (`None` if the label is absent) satisfies this operator with `values`.
    pub fn matches(self, label: Option<&str>, values: &[String]) -> bool {
        let is_listed = label.is_some_and(|label| values.iter().any(|value| value == label));
        let ordering = || {
            let [bound] = values else { return None };
            Some(label?.parse::<i64>().ok()?.cmp(&bound.parse().ok()?))
        };

        match self {
            Self::In | Self::Equals | Self::DoubleEquals => is_listed,
            Self::NotIn | Self::NotEquals => !is_listed,
            Self::Exists => label.is_some(),
            Self::DoesNotExist => label.is_none(),
            Self::GreaterThan => ordering() == Some(Ordering::Greater),
            Self::LessThan => ordering() == Some(Ordering::Less),
        }
    }
}

/// Returns whether `labels` contains every pair of a plain map selector, such as a Service's `selector` or a Pod's
/// `nodeSelector`. An empty selector matches everything.
pub fn matches_map(selector: &BTreeMap<String, String>, labels: &BTreeMap<String, String>) -> bool {
    selector
        .iter()
        .all(|(key, value)| Operator::Equals.matches(labels.get(key).map(String::as_str), slice::from_ref(value)))
}

/// Returns whether `labels` satisfy a typed selector. `None` matches nothing, and an empty selector matches everything.
///
/// Unlike [`LabelSelector::from_typed`], this neither validates nor allocates. An unknown operator matches nothing.
pub fn matches_selector(selector: Option<&v1::LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    let Some(selector) = selector else { return false };
    selector.match_labels.as_ref().is_none_or(|required| matches_map(required, labels))
        && selector.match_expressions.iter().flatten().all(|expression| {
            let (label, values) = (labels.get(&expression.key), expression.values.as_deref().unwrap_or_default());
            Operator::from_name(&expression.operator)
                .is_some_and(|operator| operator.matches(label.map(String::as_str), values))
        })
}

/// One requirement of a label selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// The label key.
    pub key: String,
    /// How the label is compared with `values`.
    pub operator: Operator,
    /// Empty for `Exists` and `DoesNotExist`, any number for `In` and `NotIn`, and exactly one otherwise.
    pub values: Vec<String>,
}

impl Requirement {
    /// Creates a validated requirement. Errors are reported under `path`.
    fn new_validated(key: String, operator: Operator, values: Vec<String>, path: &Path) -> Result<Self, SelectorError> {
        let mut errors = ErrorList::new();
        errors.extend(check_key(&key, &path.child("key")));

        let values_path = path.child("values");
        let invalid = |detail: &str| FieldError::invalid(&values_path, Value::from(values.clone()), detail);
        match operator {
            Operator::In | Operator::NotIn if values.is_empty() => {
                errors.push(invalid("for 'in', 'notin' operators, values set can't be empty"));
            }
            Operator::Equals | Operator::DoubleEquals | Operator::NotEquals if values.len() != 1 => {
                errors.push(invalid("exact-match compatibility requires one single value"));
            }
            Operator::Exists | Operator::DoesNotExist if !values.is_empty() => {
                errors.push(invalid("values set must be empty for exists and does not exist"));
            }
            Operator::GreaterThan | Operator::LessThan => {
                if values.len() != 1 {
                    errors.push(invalid("for 'Gt', 'Lt' operators, exactly one value is required"));
                }
                for (index, value) in values.iter().enumerate().filter(|(_, value)| value.parse::<i64>().is_err()) {
                    let detail = "for 'Gt', 'Lt' operators, the value must be an integer";
                    errors.push(FieldError::invalid(&values_path.index(index), value.as_str(), detail));
                }
            }
            _ => {}
        }

        for (index, value) in values.iter().enumerate() {
            let messages = names::is_label_value(value);
            if !messages.is_empty() {
                errors.push(FieldError::invalid(
                    &values_path.index(index).key(&key),
                    value.as_str(),
                    messages.join("; "),
                ));
            }
        }

        match errors.aggregate() {
            Some(message) => Err(SelectorError(message)),
            None => Ok(Self { key, operator, values }),
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut values = self.values.clone();
        values.sort_unstable();

        let (key, joined) = (&self.key, values.join(","));
        match self.operator {
            Operator::Equals => write!(f, "{key}={joined}"),
            Operator::DoubleEquals => write!(f, "{key}=={joined}"),
            Operator::NotEquals => write!(f, "{key}!={joined}"),
            Operator::In => write!(f, "{key} in ({joined})"),
            Operator::NotIn => write!(f, "{key} notin ({joined})"),
            Operator::GreaterThan => write!(f, "{key}>{joined}"),
            Operator::LessThan => write!(f, "{key}<{joined}"),
            Operator::Exists => write!(f, "{key}"),
            Operator::DoesNotExist => write!(f, "!{key}"),
        }
    }
}

/// A conjunction of requirements, or the selector that matches nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    nothing: bool,
}

impl LabelSelector {
    /// Returns the empty selector, which matches all labels.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Returns the selector that matches no labels, which is what a null selector means.
    pub fn nothing() -> Self {
        Self { requirements: Vec::new(), nothing: true }
    }

    /// Parses the `labelSelector` query syntax.
    ///
    /// # Errors
    /// Returns the Kubernetes message for a syntax error or an invalid key or value.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let mut requirements = Parser { tokens: scan(text), position: 0 }.parse()?;
        requirements.sort_by(|left, right| left.key.cmp(&right.key));
        Ok(Self { requirements, nothing: false })
    }

    /// Builds a selector that requires each of `labels`, without validating them.
    pub fn from_labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        let mut requirements: Vec<_> = labels
            .into_iter()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                operator: Operator::Equals,
                values: vec![value.clone()],
            })
            .collect();
        requirements.sort_by(|left, right| left.key.cmp(&right.key));
        Self { requirements, nothing: false }
    }

    /// Converts a JSON `LabelSelector` (upstream: `LabelSelectorAsSelector`). `null` matches nothing, and an empty
    /// selector matches everything.
    ///
    /// # Errors
    /// Fails if a key, value or operator is invalid.
    pub fn from_value(selector: &Value) -> Result<Self, SelectorError> {
        let Some(fields) = selector.as_object() else { return Ok(Self::nothing()) };
        let mut requirements = Vec::new();
        let root = Path::root();
        for (key, value) in fields.get("matchLabels").and_then(Value::as_object).into_iter().flatten() {
            let value = value.as_str().unwrap_or_default().to_owned();
            requirements.push(Requirement::new_validated(key.clone(), Operator::Equals, vec![value], &root)?);
        }

        for expression in array_field(selector, "matchExpressions") {
            let name = str_field(expression, "operator");
            let operator = Operator::from_name(name)
                .filter(|operator| !matches!(operator, Operator::GreaterThan | Operator::LessThan));
            let Some(operator) = operator else {
                return Err(SelectorError(format!("{} is not a valid label selector operator", gotext::quote(name))));
            };
            let values = strs_field(expression, "values").map(str::to_owned).collect();
            requirements.push(Requirement::new_validated(
                str_field(expression, "key").to_owned(),
                operator,
                values,
                &root,
            )?);
        }

        requirements.sort_by(|left, right| left.key.cmp(&right.key));
        Ok(Self { requirements, nothing: false })
    }

    /// Like [`Self::from_value`], but for a typed selector. `None` matches nothing.
    ///
    /// # Errors
    /// Fails if a key, value or operator is invalid.
    pub fn from_typed(selector: Option<&v1::LabelSelector>) -> Result<Self, SelectorError> {
        Self::from_value(&serde_json::json!(selector))
    }

    /// Converts a plain JSON label map, as used by Services and ReplicationControllers. A null or empty map matches
    /// everything.
    pub fn from_map(labels: &Value) -> Self {
        let labels = labels.as_object().into_iter().flatten();
        let labels: BTreeMap<String, String> =
            labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
        Self::from_labels(&labels)
    }

    /// Returns the requirements, sorted by key.
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// Returns whether the selector matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty() && !self.nothing
    }

    /// Returns whether `labels` satisfy every requirement.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_by(|key| labels.get(key).map(String::as_str))
    }

    /// Returns whether the object's `metadata.labels` satisfy every requirement.
    pub fn matches_object(&self, object: &Value) -> bool {
        let labels = object.pointer("/metadata/labels");
        self.matches_by(|key| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str))
    }

    /// Returns whether the labels that `label` looks up satisfy every requirement.
    pub fn matches_by<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        !self.nothing
            && self
                .requirements
                .iter()
                .all(|requirement| requirement.operator.matches(label(&requirement.key), &requirement.values))
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let terms: Vec<_> = self.requirements.iter().map(ToString::to_string).collect();
        f.write_str(&terms.join(","))
    }
}

fn check_key(key: &str, path: &Path) -> Option<FieldError> {
    let messages = names::is_qualified_name(key);
    (!messages.is_empty()).then(|| FieldError::invalid(path, key, messages.join("; ")))
}

/// A recursive descent parser with the same structure as upstream's, so that its "expected" messages match.
struct Parser {
    tokens: Vec<(Token, String)>,
    position: usize,
}

/// Determines whether `in` and `notin` are identifiers or operators.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Context {
    Values,
    Operators,
}

type ParseResult<T> = Result<T, SelectorError>;

impl Parser {
    fn lookahead(&self, context: Context) -> (Token, &str) {
        let (token, text) =
            self.tokens.get(self.position).map_or((Token::End, ""), |(token, text)| (*token, text.as_str()));
        match (context, token) {
            (Context::Values, Token::In | Token::NotIn) => (Token::Identifier, text),
            _ => (token, text),
        }
    }

    fn consume(&mut self, context: Context) -> (Token, String) {
        let (token, text) = self.lookahead(context);
        let consumed = (token, text.to_owned());
        self.position += 1;
        consumed
    }

    fn parse(mut self) -> ParseResult<Vec<Requirement>> {
        let mut requirements = Vec::new();
        loop {
            match self.lookahead(Context::Values) {
                (Token::Identifier | Token::Not, _) => {
                    let requirement = self.requirement();
                    let wrap = |error: SelectorError| SelectorError(format!("unable to parse requirement: {error}"));
                    requirements.push(requirement.map_err(wrap)?);

                    match self.consume(Context::Values) {
                        (Token::End, _) => return Ok(requirements),
                        (Token::Comma, _) => {
                            let (token, text) = self.lookahead(Context::Values);
                            if !matches!(token, Token::Identifier | Token::Not) {
                                return Err(unexpected(text, "identifier after ','"));
                            }
                        }
                        (_, text) => return Err(unexpected(&text, "',' or 'end of string'")),
                    }
                }
                (Token::End, _) => return Ok(requirements),
                (_, text) => return Err(unexpected(text, "!, identifier, or 'end of string'")),
            }
        }
    }

    fn requirement(&mut self) -> ParseResult<Requirement> {
        let (key, operator) = self.key()?;
        let root = Path::root();
        if let Some(operator) = operator {
            return Requirement::new_validated(key, operator, Vec::new(), &root);
        }
        let operator = self.operator()?;
        let values = if matches!(operator, Operator::In | Operator::NotIn) { self.values()? } else { self.exact()? };
        Requirement::new_validated(key, operator, values.into_iter().collect(), &root)
    }

    fn key(&mut self) -> ParseResult<(String, Option<Operator>)> {
        let mut operator = None;
        let (mut token, mut text) = self.consume(Context::Values);
        if token == Token::Not {
            operator = Some(Operator::DoesNotExist);
            (token, text) = self.consume(Context::Values);
        }

        if token != Token::Identifier {
            return Err(unexpected(&text, "identifier"));
        }
        if let Some(error) = check_key(&text, &Path::root()) {
            return Err(SelectorError(error.to_string()));
        }
        if operator.is_none() && matches!(self.lookahead(Context::Values).0, Token::End | Token::Comma) {
            operator = Some(Operator::Exists);
        }
        Ok((text, operator))
    }

    fn operator(&mut self) -> ParseResult<Operator> {
        match self.consume(Context::Operators) {
            (Token::In, _) => Ok(Operator::In),
            (Token::NotIn, _) => Ok(Operator::NotIn),
            (Token::Equals, _) => Ok(Operator::Equals),
            (Token::DoubleEquals, _) => Ok(Operator::DoubleEquals),
            (Token::NotEquals, _) => Ok(Operator::NotEquals),
            (Token::GreaterThan, _) => Ok(Operator::GreaterThan),
            (Token::LessThan, _) => Ok(Operator::LessThan),
            (_, text) => Err(unexpected(&text, "in, notin, =, ==, !=, gt, lt")),
        }
    }

    fn values(&mut self) -> ParseResult<BTreeSet<String>> {
        let (token, text) = self.consume(Context::Values);
        if token != Token::OpenParenthesis {
            return Err(SelectorError(format!("found '{text}' expected: '('")));
        }

        match self.lookahead(Context::Values) {
            (Token::Identifier | Token::Comma, first) => {
                let first = first.to_owned();
                let values = self.list()?;
                if self.consume(Context::Values).0 == Token::CloseParenthesis {
                    Ok(values)
                } else {
                    Err(unexpected(&first, "')'"))
                }
            }
            (Token::CloseParenthesis, _) => {
                // kube-apiserver reads `()` as a set that contains the empty string.
                self.position += 1;
                Ok(BTreeSet::from([String::new()]))
            }
            (_, text) => Err(unexpected(text, "',', ')' or identifier")),
        }
    }

    fn list(&mut self) -> ParseResult<BTreeSet<String>> {
        let mut values = BTreeSet::new();
        loop {
            match self.consume(Context::Values) {
                (Token::Identifier, text) => {
                    values.insert(text);
                    match self.lookahead(Context::Values) {
                        (Token::Comma, _) => {}
                        (Token::CloseParenthesis, _) => return Ok(values),
                        (_, text) => return Err(unexpected(text, "',' or ')'")),
                    }
                }
                (Token::Comma, _) => {
                    if values.is_empty() {
                        values.insert(String::new());
                    }

                    match self.lookahead(Context::Values).0 {
                        Token::CloseParenthesis => {
                            values.insert(String::new());
                            return Ok(values);
                        }
                        Token::Comma => {
                            self.position += 1;
                            values.insert(String::new());
                        }
                        _ => {}
                    }
                }
                (_, text) => return Err(unexpected(&text, "',', or identifier")),
            }
        }
    }

    fn exact(&mut self) -> ParseResult<BTreeSet<String>> {
        if matches!(self.lookahead(Context::Values).0, Token::End | Token::Comma) {
            return Ok(BTreeSet::from([String::new()]));
        }
        match self.consume(Context::Values) {
            (Token::Identifier, text) => Ok(BTreeSet::from([text])),
            (_, text) => Err(unexpected(&text, "identifier")),
        }
    }
}

fn unexpected(text: &str, expected: &str) -> SelectorError {
    SelectorError(format!("found '{text}', expected: {expected}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn matches(selector: &str, pairs: &[(&str, &str)]) -> bool {
        LabelSelector::parse(selector).expect(selector).matches(&labels(pairs))
    }

    #[test]
    fn every_operator_selects_as_documented() {
        assert!(matches("", &[]));
        assert!(matches("a=b", &[("a", "b")]) && !matches("a=b", &[("a", "c")]) && !matches("a=b", &[]));
        assert!(matches("a!=b", &[]) && matches("a!=b", &[("a", "c")]) && !matches("a!=b", &[("a", "b")]));
        assert!(matches("a in (b, c)", &[("a", "c")]) && !matches("a in (b,c)", &[("a", "d")]));
        assert!(matches("a notin (b,c)", &[]) && !matches("a notin (b,c)", &[("a", "b")]));
        assert!(matches("a", &[("a", "")]) && matches("!a", &[]) && !matches("!a", &[("a", "")]));
        assert!(matches("a>1", &[("a", "2")]) && !matches("a>1", &[("a", "x")]) && matches("a<1", &[("a", "0")]));
        assert!(matches("a=,b", &[("a", ""), ("b", "1")]));
        assert!(matches("in in (in)", &[("in", "in")]));
        assert!(matches("a in (,b)", &[("a", "")]));
    }

    #[test]
    fn syntax_errors_have_upstream_messages() {
        let cases = [
            ("bad selector(", "unable to parse requirement: found 'selector', expected: in, notin, =, ==, !=, gt, lt"),
            ("=x", "found '=', expected: !, identifier, or 'end of string'"),
            ("a,", "found '', expected: identifier after ','"),
            ("a=b c", "found 'c', expected: ',' or 'end of string'"),
            ("a in b", "unable to parse requirement: found 'b' expected: '('"),
            ("a in (b", "unable to parse requirement: found '', expected: ',' or ')'"),
            ("!!a", "unable to parse requirement: found '!', expected: identifier"),
        ];
        for (text, message) in cases {
            assert_eq!(LabelSelector::parse(text).expect_err(text).to_string(), message, "of {text}");
        }

        let error = LabelSelector::parse("-a=b").expect_err("a bad key").to_string();
        assert!(error.starts_with("unable to parse requirement: <nil>: Invalid value: \"-a\": name part"), "{error}");
        let error = LabelSelector::parse("a=-b").expect_err("a bad value").to_string();
        assert!(
            error.starts_with("unable to parse requirement: values[0][a]: Invalid value: \"-b\": a valid label"),
            "{error}"
        );
    }

    #[test]
    fn converts_selector_objects() {
        let selector = json!({"matchLabels": {"b": "1"}, "matchExpressions": [{"key": "a", "operator": "NotIn", "values": ["x"]}]});
        let selector = LabelSelector::from_value(&selector).expect("valid selector");
        assert!(
            selector.matches(&labels(&[("b", "1"), ("a", "y")]))
                && !selector.matches(&labels(&[("b", "1"), ("a", "x")]))
        );
        assert_eq!(selector.to_string(), "a notin (x),b=1");
        assert!(!LabelSelector::from_value(&Value::Null).expect("nothing").matches(&labels(&[])));
        assert!(LabelSelector::from_value(&json!({})).expect("everything").matches(&labels(&[])));

        let wrong = json!({"matchExpressions": [{"key": "a", "operator": "Like"}]});
        let error = LabelSelector::from_value(&wrong).expect_err("unknown operator");
        assert_eq!(error.to_string(), "\"Like\" is not a valid label selector operator");
    }

    #[test]
    fn null_selector_matches_nothing_and_empty_selector_everything() {
        let labels = labels(&[("disk", "ssd"), ("cores", "8")]);
        assert!(!matches_selector(None, &labels));
        assert!(matches_selector(Some(&v1::LabelSelector::default()), &labels));
    }

    #[test]
    fn typed_matching_agrees_with_converted_selector() {
        let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "a", "operator": operator, "values": values}]});
        for selector in [
            Value::Null,
            json!({}),
            json!({"matchLabels": {"a": "x"}}),
            expression("In", &["x"]),
            expression("NotIn", &["x"]),
            expression("Exists", &[]),
            expression("DoesNotExist", &[]),
        ] {
            let typed: Option<v1::LabelSelector> = serde_json::from_value(selector.clone()).unwrap();
            let converted = LabelSelector::from_typed(typed.as_ref()).unwrap();
            for labels in [labels(&[]), labels(&[("a", "x")]), labels(&[("a", "y")])] {
                assert_eq!(
                    matches_selector(typed.as_ref(), &labels),
                    converted.matches(&labels),
                    "{selector} on {labels:?}"
                );
            }
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics_and_display_round_trips(text in "[a-c=!(),<> in\t]{0,20}") {
            if let Ok(selector) = LabelSelector::parse(&text) {
                let written = selector.to_string();
                let again = LabelSelector::parse(&written);
                prop_assert_eq!(again.expect("displayed selector parses"), selector, "of {}", written);
            }
        }
    }
}
