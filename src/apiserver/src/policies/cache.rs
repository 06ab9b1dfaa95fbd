//! Cache of compiled CEL expressions, keyed by the UID and `resourceVersion` of their policy or webhook configuration.

use std::{collections::HashMap, fmt, sync::Arc};

use apimachinery::json::{array_field, str_field};
use cel::{Environment, Extension, Program};
use parking_lot::Mutex;
use serde_json::Value;

use crate::registry::meta;

/// The cache is cleared when it reaches this many entries.
const MAX_ENTRIES: usize = 1024;

/// Holds the compiled expressions of one `resourceVersion` per object.
#[derive(Default)]
pub struct ExpressionCache(Mutex<HashMap<String, (String, Arc<CompiledExpressions>)>>);

impl fmt::Debug for ExpressionCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} objects", self.0.lock().len())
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

impl ExpressionCache {
    /// Returns the cached expressions, calling `compile` on a miss. `part` distinguishes several entries for one
    /// object.
    fn get(
        &self,
        object: &Value,
        part: &str,
        compile: impl FnOnce() -> CompiledExpressions,
    ) -> Arc<CompiledExpressions> {
        let (uid, version) = (meta::str_field(object, "uid"), meta::str_field(object, "resourceVersion"));
        let key = format!("{uid}/{part}");
        if let Some((cached_version, compiled)) = self.0.lock().get(&key)
            && cached_version == version
        {
            return compiled.clone();
        }

        let compiled = Arc::new(compile());
        let mut entries = self.0.lock();
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(key, (version.to_owned(), compiled.clone()));
        compiled
    }

    /// Returns the expressions of an admission policy.
    pub fn policy(&self, policy: &Value) -> Arc<CompiledExpressions> {
        self.get(policy, "", || {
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

    /// Returns the match conditions of one webhook in a configuration.
    pub fn webhook(&self, configuration: &Value, webhook: &Value) -> Arc<CompiledExpressions> {
        self.get(configuration, trimmed(webhook, "name"), || CompiledExpressions {
            conditions: conditions(webhook, &apis::environment(false, false)),
            ..CompiledExpressions::default()
        })
    }
}

fn conditions(object: &Value, env: &Environment) -> Vec<(String, Expression)> {
    let declared = array_field(object, "matchConditions").iter();
    declared
        .map(|condition| {
            (trimmed(condition, "name").to_owned(), Program::compile(trimmed(condition, "expression"), env))
        })
        .collect()
}
