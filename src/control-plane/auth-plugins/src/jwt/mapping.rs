//! Validation rules, and the mapping from claims to a user.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::names;
use auth::UserInfo;
use cel::Type;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    config::{FieldError, each, ensure},
    expression::{Expression, ExpressionError},
};

/// The reason that the claims of a verified token yield no user.
#[derive(Debug, thiserror::Error)]
pub enum MappingError {
    #[error("required claim {0:?} is missing or does not match")]
    RequiredClaim(String),
    #[error("validation expression '{expression}' failed: {message}")]
    RuleFailed { expression: String, message: String },
    #[error("the email address is not verified")]
    UnverifiedEmail,
    #[error("the username is empty")]
    EmptyUsername,
    #[error("claim {claim:?} must be {expected}")]
    ClaimType { claim: String, expected: &'static str },
    #[error("expression '{expression}' must return {expected}")]
    ResultType { expression: String, expected: &'static str },
    #[error(transparent)]
    Expression(#[from] ExpressionError),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ClaimRule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserRule {
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimMappings {
    username: ClaimOrExpression,
    groups: ClaimOrExpression,
    uid: ClaimOrExpression,
    extra: Vec<ExtraMapping>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ClaimOrExpression {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ExtraMapping {
    key: String,
    value_expression: String,
}

enum Rule {
    Claim { name: String, value: String },
    Expression { condition: Expression, message: String },
}

enum Source {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

/// A value in the forms that plain rules and expressions read.
struct Input<'a> {
    json: &'a Value,
    cel: cel::Value,
}

pub struct UserMapper {
    claim_rules: Vec<Rule>,
    username: Source,
    groups: Option<Source>,
    uid: Option<Source>,
    extra: Vec<(String, Source)>,
    user_rules: Vec<Rule>,
}

impl UserMapper {
    pub fn new(
        claim_rules: Vec<ClaimRule>,
        mappings: ClaimMappings,
        user_rules: Vec<UserRule>,
    ) -> Result<Self, FieldError> {
        let source = |field: &str, config: ClaimOrExpression, has_prefix| {
            config.compile(has_prefix).map_err(|error| error.within(format_args!("claimMappings.{field}")))
        };
        let username = source("username", mappings.username, true)?;
        let mut keys = BTreeSet::new();

        let mapper = Self {
            claim_rules: each("claimValidationRules", claim_rules, ClaimRule::compile)?,
            username: username
                .ok_or_else(|| FieldError::new("claimMappings.username", "claim or expression is required"))?,
            groups: source("groups", mappings.groups, true)?,
            uid: source("uid", mappings.uid, false)?,
            extra: each("claimMappings.extra", mappings.extra, |ExtraMapping { key, value_expression }| {
                check_extra_key(&key)?;
                ensure(keys.insert(key.clone()), "key", "must be unique")?;
                Ok((
                    key,
                    Source::Expression(Expression::compile("valueExpression", &value_expression, claims_variable())?),
                ))
            })?,
            user_rules: each("userValidationRules", user_rules, |UserRule { expression, message }| {
                Ok(Rule::Expression {
                    condition: Expression::compile_condition(&expression, user_variable())?,
                    message,
                })
            })?,
        };
        mapper.check_email_is_verified()?;
        Ok(mapper)
    }

    /// Many issuers let users choose an unverified address, so a configuration must consider `email_verified`.
    fn check_email_is_verified(&self) -> Result<(), FieldError> {
        let uses_email = self.username.expression().is_some_and(|username| selects_claim(username, "email"));
        let rules = self.claim_rules.iter().filter_map(|rule| match rule {
            Rule::Expression { condition, .. } => Some(condition),
            Rule::Claim { .. } => None,
        });
        let sources = self.extra.iter().map(|(_, source)| source).chain([&self.username]);
        let mut expressions = rules.chain(sources.filter_map(Source::expression));
        ensure(
            !uses_email || expressions.any(|expression| selects_claim(expression, "email_verified")),
            "claimMappings.username.expression",
            "claims.email_verified must be used in claimMappings.username.expression or \
            claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in \
            claimMappings.username.expression",
        )
    }

    /// Returns the claim that has the groups, unless an expression computes them.
    pub fn groups_claim(&self) -> Option<&str> {
        self.groups.as_ref().and_then(Source::claim)
    }

    /// Applies the rules and mappings to the claims of a verified token.
    pub fn map(&self, claims: &Value) -> Result<UserInfo, MappingError> {
        let input = Input::new(claims);
        self.claim_rules.iter().try_for_each(|rule| rule.check(&input))?;
        if self.username.claim() == Some("email")
            && claims.get("email_verified").is_some_and(|verified| verified != true)
        {
            return Err(MappingError::UnverifiedEmail);
        }

        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, source) in &self.extra {
            extra.insert(key.clone(), source.strings(&input)?);
        }
        extra.retain(|_, values| !values.is_empty());

        let user = UserInfo {
            name: self.username.string(&input)?.ok_or(MappingError::EmptyUsername)?,
            uid: self.uid.as_ref().map(|uid| uid.string(&input)).transpose()?.flatten().unwrap_or_default(),
            groups: self.groups.as_ref().map(|groups| groups.strings(&input)).transpose()?.unwrap_or_default(),
            extra,
        };
        let mapped = json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        let input = Input::new(&mapped);
        self.user_rules.iter().try_for_each(|rule| rule.check(&input))?;
        Ok(user)
    }
}

impl<'a> Input<'a> {
    fn new(json: &'a Value) -> Self {
        Self { json, cel: cel::Value::from_json(json) }
    }
}

impl ClaimRule {
    fn compile(self) -> Result<Rule, FieldError> {
        ensure(self.claim.is_empty() != self.expression.is_empty(), "claim", "set either claim or expression")?;
        if self.expression.is_empty() {
            ensure(self.message.is_empty(), "message", "can't be set when claim is set")?;
            return Ok(Rule::Claim { name: self.claim, value: self.required_value });
        }

        ensure(self.required_value.is_empty(), "requiredValue", "can't be set when expression is set")?;
        let condition = Expression::compile_condition(&self.expression, claims_variable())?;
        Ok(Rule::Expression { condition, message: self.message })
    }
}

impl Rule {
    fn check(&self, input: &Input<'_>) -> Result<(), MappingError> {
        match self {
            Self::Claim { name, value } if input.json[name] != *value => Err(MappingError::RequiredClaim(name.clone())),
            Self::Expression { condition, message } if !condition.holds(&input.cel)? => {
                Err(MappingError::RuleFailed { expression: condition.source().to_owned(), message: message.clone() })
            }
            _ => Ok(()),
        }
    }
}

impl ClaimOrExpression {
    fn compile(self, has_prefix: bool) -> Result<Option<Source>, FieldError> {
        ensure(self.claim.is_empty() || self.expression.is_empty(), "claim", "can't be set when expression is set")?;
        if has_prefix && !self.claim.is_empty() {
            ensure(self.prefix.is_some(), "prefix", "required when claim is set; use \"\" for none")?;
        } else {
            ensure(self.prefix.is_none(), "prefix", "can only be set with the claim of a username or groups")?;
        }

        Ok(match (self.claim.as_str(), self.expression.as_str()) {
            ("", "") => None,
            ("", source) => Some(Source::Expression(Expression::compile("expression", source, claims_variable())?)),
            _ => Some(Source::Claim { name: self.claim, prefix: self.prefix.unwrap_or_default() }),
        })
    }
}

impl Source {
    fn claim(&self) -> Option<&str> {
        if let Self::Claim { name, .. } = self { Some(name) } else { None }
    }

    fn expression(&self) -> Option<&Expression> {
        if let Self::Expression(expression) = self { Some(expression) } else { None }
    }

    /// Returns the value and its prefix.
    fn evaluate(&self, input: &Input<'_>) -> Result<(cel::Value, &str), MappingError> {
        match self {
            Self::Claim { name, prefix } => Ok((cel::Value::from_json(&input.json[name]), prefix)),
            Self::Expression(expression) => Ok((expression.evaluate(&input.cel)?, "")),
        }
    }

    fn wrong_type(&self, expected: &'static str) -> MappingError {
        match self {
            Self::Claim { name, .. } => MappingError::ClaimType { claim: name.clone(), expected },
            Self::Expression(expression) => {
                MappingError::ResultType { expression: expression.source().to_owned(), expected }
            }
        }
    }

    /// Reads a string. An empty one is `None`, even with a prefix.
    fn string(&self, input: &Input<'_>) -> Result<Option<String>, MappingError> {
        let (value, prefix) = self.evaluate(input)?;
        let text = value.as_str().ok_or_else(|| self.wrong_type("a string"))?;
        Ok((!text.is_empty()).then(|| format!("{prefix}{text}")))
    }

    /// Reads a string, a list of strings or null, and drops empty strings.
    fn strings(&self, input: &Input<'_>) -> Result<Vec<String>, MappingError> {
        let (value, prefix) = self.evaluate(input)?;
        let items = value.items().unwrap_or(std::slice::from_ref(&value));
        let present = items.iter().filter(|item| !matches!(item, cel::Value::Null) && item.as_str() != Some(""));
        let strings: Option<_> = present.map(|item| Some(format!("{prefix}{}", item.as_str()?))).collect();
        strings.ok_or_else(|| self.wrong_type("a string or a list of strings"))
    }
}

fn claims_variable() -> (&'static str, Type) {
    ("claims", Type::map(Type::String, Type::Dyn))
}

fn user_variable() -> (&'static str, Type) {
    let strings = || Type::list(Type::String);
    let fields = [
        ("username", Type::String),
        ("uid", Type::String),
        ("groups", strings()),
        ("extra", Type::map(Type::String, strings())),
    ];
    ("user", Type::object("kubernetes.UserInfo", fields))
}

/// Returns whether the expression contains `claims.NAME` or `claims.?NAME`.
fn selects_claim(expression: &Expression, name: &str) -> bool {
    let ends_identifier = |rest: &str| !rest.starts_with(|next: char| next.is_ascii_alphanumeric() || next == '_');
    let mut selections = expression.source().split("claims.").skip(1);
    selections.any(|field| field.trim_start_matches('?').strip_prefix(name).is_some_and(ends_identifier))
}

fn check_extra_key(key: &str) -> Result<(), FieldError> {
    let (domain, path) = key.split_once('/').unwrap_or_default();
    let is_valid = names::is_dns1123_subdomain(domain).is_empty() && !path.is_empty() && key == key.to_lowercase();
    ensure(is_valid, "key", "must be a lowercase domain-prefixed path, such as example.org/foo")?;

    let is_reserved = [".k8s.io", ".kubernetes.io"].iter().any(|suffix| format!(".{domain}").ends_with(suffix));
    ensure(!is_reserved, "key", "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(mappings: &str, claims: Value) -> Result<UserInfo, MappingError> {
        let mapper = UserMapper::new(Vec::new(), yaml::from_str(mappings).unwrap(), Vec::new());
        mapper.unwrap().map(&claims)
    }

    #[test]
    fn groups_may_be_a_string_a_list_or_absent() {
        let mappings = "{username: {claim: sub, prefix: ''}, groups: {claim: g, prefix: 'x:'}}";
        let groups =
            |value: Value| map(mappings, json!({"sub": "a", "g": value})).ok().map(|user| user.groups.join(","));

        assert_eq!(groups(json!("a")).as_deref(), Some("x:a"));
        assert_eq!(groups(json!(["a", "", "b"])).as_deref(), Some("x:a,x:b"));
        assert_eq!(groups(Value::Null).as_deref(), Some(""));
        assert_eq!((groups(json!(1)), groups(json!([["a"]]))), (None, None));
    }

    #[test]
    fn username_must_be_a_string_and_an_email_must_not_be_unverified() {
        for (claims, expected) in [
            (json!({"email": "a@b"}), Some("x:a@b")),
            (json!({"email": "a@b", "email_verified": true}), Some("x:a@b")),
            (json!({"email": "a@b", "email_verified": false}), None),
            (json!({"email": "a@b", "email_verified": "true"}), None),
            (json!({"email": ""}), None),
            (json!({"email": 1}), None),
            (json!({}), None),
        ] {
            let name = map("username: {claim: email, prefix: 'x:'}", claims.clone()).ok().map(|user| user.name);
            assert_eq!(name.as_deref(), expected, "{claims}");
        }
    }
}
