//! The CEL evaluation context of an admission request.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use auth::Attributes;
use cel::{
    Activation, AuthorizationAttributes as AccessCheck, Authorizer, Decision, EvalError, PER_CALL_LIMIT,
    PER_OBJECT_LIMIT, Value as CelValue,
};
use serde_json::Value;

use super::cache::{CompiledExpressions, Expression};
use crate::{chain::authorize::Authorizers, webhooks::AdmissionAttributes};

/// The CEL variables of a request (`object`, `request`, `authorizer` and others) and its remaining cost budget.
pub struct EvalContext<'c> {
    request: CelValue,
    object: CelValue,
    old: CelValue,
    namespace: CelValue,
    authorizer: Arc<dyn Authorizer>,
    request_resource: AccessCheck,
    params: CelValue,
    compiled: &'c CompiledExpressions,
    variables: RefCell<BTreeMap<String, Result<CelValue, EvalError>>>,
    budget: RefCell<u64>,
}

/// The result of evaluating `matchConditions`.
#[derive(Debug, PartialEq, Eq)]
pub enum MatchResult {
    /// All conditions are true.
    Match,
    /// At least one condition is false.
    NoMatch,
    /// No condition is false, but one failed to evaluate.
    Error(String),
}

/// Implements the CEL `authorizer` variable for the requesting user.
struct UserAuthorizer {
    authorizers: Arc<Authorizers>,
    user: auth::UserInfo,
}

impl Authorizer for UserAuthorizer {
    fn authorize(&self, account: Option<(&str, &str)>, check: &AccessCheck) -> Decision {
        let user = match account {
            Some((namespace, name)) => auth::authn::service_account_user(namespace, name, ""),
            None => self.user.clone(),
        };

        let attributes = Attributes {
            user,
            verb: check.verb.clone(),
            api_group: check.group.clone(),
            api_version: if check.path.is_empty() { "*".into() } else { String::new() },
            resource: check.resource.clone(),
            subresource: check.subresource.clone(),
            name: check.name.clone(),
            namespace: check.namespace.clone(),
            path: check.path.clone(),
            resource_request: check.path.is_empty(),
            ..Attributes::default()
        };

        match self.authorizers.decide(&attributes) {
            auth::Decision::Allow(reason) => Decision { allowed: true, reason, error: String::new() },
            auth::Decision::Deny(reason) | auth::Decision::NoOpinion(reason) => {
                Decision { allowed: false, reason, error: String::new() }
            }
        }
    }
}

impl<'c> EvalContext<'c> {
    /// Creates the context for evaluating the expressions of one policy or webhook.
    pub fn new(
        attrs: &AdmissionAttributes<'_>,
        object: Option<&Value>,
        old: Option<&Value>,
        namespace: Option<&Value>,
        compiled: &'c CompiledExpressions,
    ) -> Self {
        let resource = attrs.requested;
        let request_namespace = resource.namespace_of(&attrs.context.info);

        let value = |json: Option<&Value>| json.map_or(CelValue::Null, CelValue::from_json);
        Self {
            request: CelValue::from_json(&attrs.admission_request()),
            object: value(object),
            old: value(old),
            namespace: value(namespace),
            authorizer: Arc::new(UserAuthorizer {
                authorizers: attrs.core.authorizers.clone(),
                user: attrs.context.user.clone(),
            }),
            request_resource: AccessCheck {
                group: resource.group.clone(),
                resource: resource.name.clone(),
                subresource: attrs.subresource.to_owned(),
                namespace: request_namespace.to_owned(),
                name: attrs.name.to_owned(),
                ..AccessCheck::default()
            },
            params: CelValue::Null,
            compiled,
            variables: RefCell::default(),
            budget: RefCell::new(PER_OBJECT_LIMIT),
        }
    }

    /// Sets `params` and discards the memoized `variables`.
    pub fn set_params(&mut self, params: Option<&Value>) {
        self.params = params.map_or(CelValue::Null, CelValue::from_json);
        self.variables.borrow_mut().clear();
    }

    /// Evaluates an expression and deducts its cost from the budget.
    ///
    /// # Errors
    /// Fails on a compilation error, an evaluation error or an exhausted budget.
    pub fn run(&self, expression: &Expression) -> Result<CelValue, String> {
        let program = expression.as_ref().map_err(|msg| format!("compilation failed: {msg}"))?;
        let (outcome, cost) = program.run(self, PER_CALL_LIMIT);
        let mut budget = self.budget.borrow_mut();
        if cost > *budget {
            return Err(
                "validation failed due to running out of cost budget, no further validation rules will be run".into()
            );
        }
        *budget -= cost;
        outcome.map_err(|error| error.to_string())
    }
}

impl Activation for EvalContext<'_> {
    fn variable(&self, name: &str) -> Option<CelValue> {
        Some(match name {
            "object" => self.object.clone(),
            "oldObject" => self.old.clone(),
            "request" => self.request.clone(),
            "namespaceObject" => self.namespace.clone(),
            "params" => self.params.clone(),
            "authorizer" => CelValue::authorizer(self.authorizer.clone()),
            "authorizer.requestResource" => {
                CelValue::resource_check(self.authorizer.clone(), self.request_resource.clone())
            }
            _ => return None,
        })
    }

    /// Evaluates `variables.*` lazily and memoizes the result.
    fn field(&self, name: &str, field: &str, cost: &mut u64) -> Option<Result<CelValue, EvalError>> {
        if name != "variables" {
            return None;
        }
        if let Some(cached) = self.variables.borrow().get(field) {
            return Some(cached.clone());
        }

        let (_, expression) = self.compiled.variables.iter().find(|(cached, _)| cached == field)?;
        let value = match expression {
            Ok(program) => {
                let (outcome, variable_cost) = program.run(self, PER_CALL_LIMIT);
                *cost += variable_cost;
                outcome.map_err(|error| {
                    EvalError::Other(format!("composited variable {field:?} fails to evaluate: {error}"))
                })
            }
            Err(msg) => Err(EvalError::Other(format!("composited variable {field:?} fails to compile: {msg}"))),
        };
        self.variables.borrow_mut().insert(field.to_owned(), value.clone());
        Some(value)
    }
}

/// Evaluates `matchConditions`. A false condition takes precedence over an evaluation error.
pub fn evaluate_conditions(eval: &EvalContext<'_>) -> MatchResult {
    let mut first_error = None;
    for (name, condition) in &eval.compiled.conditions {
        match eval.run(condition) {
            Ok(value) if value.is_true() => {}
            Ok(_) => return MatchResult::NoMatch,
            Err(msg) => {
                first_error.get_or_insert_with(|| format!("failed to evaluate matchCondition {name:?}: {msg}"));
            }
        }
    }
    first_error.map_or(MatchResult::Match, MatchResult::Error)
}
