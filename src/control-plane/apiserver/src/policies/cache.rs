//! The compiled CEL expressions and decoded resource constraints of admission policies.

use std::sync::Arc;

use apimachinery::json::{array_field, str_field};
use cel::{Environment, Extension, Program};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    derived::DerivedCache,
    lenient,
    webhooks::matcher::{MatchPolicy, Rule, Selector},
};

/// Compiles and decodes each policy and binding once per `resourceVersion`.
#[derive(Debug, Default)]
pub struct PolicyCache {
    expressions: DerivedCache<CompiledExpressions>,
    constraints: DerivedCache<MatchResources>,
}

/// A policy's `matchConstraints` or a binding's `matchResources`. The default matches everything.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct MatchResources {
    #[serde(deserialize_with = "lenient::list")]
    pub resource_rules: Vec<Rule>,
    #[serde(deserialize_with = "lenient::list")]
    pub exclude_resource_rules: Vec<Rule>,
    #[serde(deserialize_with = "lenient::field")]
    pub match_policy: MatchPolicy,
    pub namespace_selector: Selector,
    pub object_selector: Selector,
}

/// One of the `matchConditions` of a policy or webhook.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct MatchCondition {
    #[serde(deserialize_with = "lenient::field")]
    name: String,
    #[serde(deserialize_with = "lenient::field")]
    expression: String,
}

impl MatchCondition {
    fn compile(&self, env: &Environment) -> (String, Expression) {
        (self.name.trim().to_owned(), Program::compile(self.expression.trim(), env))
    }
}

/// A compiled expression, or its compilation error.
pub type Expression = Result<Program, cel::CompileError>;

/// The compiled expressions of one policy or webhook.
#[derive(Debug, Default)]
pub struct CompiledExpressions {
    /// `matchConditions`, with their names.
    pub conditions: Vec<(String, Expression)>,
    /// `variables`, with their names.
    pub variables: Vec<(String, Expression)>,
    /// `validations` of a validating policy.
    pub validations: Vec<Validation>,
    /// `auditAnnotations` of a validating policy, with their keys.
    pub audit_annotations: Vec<(String, Expression)>,
    /// `mutations` of a mutating policy. The flag is true for `JSONPatch` and false for `ApplyConfiguration`.
    pub mutations: Vec<(bool, Expression)>,
}

/// One validation of a ValidatingAdmissionPolicy.
#[derive(Debug)]
pub struct Validation {
    /// Must evaluate to true for the request to pass.
    pub expression: Expression,
    /// `messageExpression`, evaluated on failure.
    pub message: Option<Program>,
}

/// Returns a string field without surrounding whitespace.
fn trimmed<'v>(value: &'v Value, field: &str) -> &'v str {
    str_field(value, field).trim()
}

impl CompiledExpressions {
    /// Compiles the `matchConditions` of a webhook.
    pub fn of_webhook(conditions: &[MatchCondition]) -> Self {
        if conditions.is_empty() {
            return Self::default();
        }

        let env = apis::environment(false, false);
        Self { conditions: conditions.iter().map(|condition| condition.compile(&env)).collect(), ..Self::default() }
    }
}

impl PolicyCache {
    /// Returns the `matchConstraints` of a policy.
    pub(super) fn match_constraints(&self, policy: &Value) -> Arc<MatchResources> {
        self.constraints
            .get(policy, || MatchResources::deserialize(&policy["spec"]["matchConstraints"]).unwrap_or_default())
    }

    /// Returns the `matchResources` of a binding.
    pub(super) fn match_resources(&self, binding: &Value) -> Arc<MatchResources> {
        self.constraints
            .get(binding, || MatchResources::deserialize(&binding["spec"]["matchResources"]).unwrap_or_default())
    }

    /// Returns the expressions of an admission policy.
    pub fn policy(&self, policy: &Value) -> Arc<CompiledExpressions> {
        self.expressions.get(policy, || {
            let spec = &policy["spec"];
            let env = apis::environment(true, spec["paramKind"].is_object());
            let conditions = conditions(spec, &env);
            let declared = array_field(spec, "variables");
            let variables = declared.iter().enumerate().map(|(index, variable)| {
                let env = apis::with_variables(&env, &declared[..index]);
                (trimmed(variable, "name").to_owned(), Program::compile(trimmed(variable, "expression"), &env))
            });
            let variables = variables.collect();
            let env = apis::with_variables(&env, declared);
            let validations = array_field(spec, "validations").iter().map(|validation| Validation {
                expression: Program::compile(trimmed(validation, "expression"), &env),
                message: Program::compile(trimmed(validation, "messageExpression"), &env).ok(),
            });
            let validations = validations.collect();
            let audit_annotations = array_field(spec, "auditAnnotations").iter().map(|annotation| {
                (trimmed(annotation, "key").to_owned(), Program::compile(trimmed(annotation, "valueExpression"), &env))
            });
            let audit_annotations = audit_annotations.collect();
            let env = env.extended(Extension::Mutation);
            let mutations = array_field(spec, "mutations").iter().map(|mutation| {
                let is_patch = mutation["patchType"] == "JSONPatch";
                let source = &mutation[if is_patch { "jsonPatch" } else { "applyConfiguration" }];
                (is_patch, Program::compile(trimmed(source, "expression"), &env))
            });
            CompiledExpressions {
                conditions,
                variables,
                validations,
                audit_annotations,
                mutations: mutations.collect(),
            }
        })
    }
}

fn conditions(spec: &Value, env: &Environment) -> Vec<(String, Expression)> {
    let declared = array_field(spec, "matchConditions").iter();
    declared.map(|condition| MatchCondition::deserialize(condition).unwrap_or_default().compile(env)).collect()
}
