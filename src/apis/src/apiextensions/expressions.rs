//! Compiles the CEL rules of a CRD schema (`x-kubernetes-validations`) and enforces their estimated cost limits.

use std::{cell::RefCell, sync::Arc};

use apimachinery::field::{ErrorKind, ErrorList, FieldError, Path};
use cel::{Decl, Environment, Program, Type};
use serde_json::Value;

use super::paths;
use crate::{
    checks,
    golang::{Shape, Struct},
    json::{field, flag, has, int, list, text},
};

const REASONS: &[&str] = &["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

static RULE: Struct = Struct(&[
    ("Rule", "rule", Shape::Str),
    ("Message", "message", Shape::Str),
    ("MessageExpression", "messageExpression", Shape::Str),
    ("Reason", "reason", Shape::Any),
    ("FieldPath", "fieldPath", Shape::Str),
    ("OptionalOldSelf", "optionalOldSelf", Shape::Any),
]);

/// Validates the fields of a schema's rules, without compiling them.
pub(super) fn check_rule_fields(schema: &Value, path: &Path, errors: &mut ErrorList) {
    let has_line_break = |text: &str| text.contains(['\n', '\r']);
    for (index, rule) in list(schema, "x-kubernetes-validations").iter().enumerate() {
        let path = path.child("x-kubernetes-validations").index(index);
        let (expression, message, field_path) =
            (text(rule, "rule").trim(), text(rule, "message"), path.child("message"));
        if expression.is_empty() {
            errors.push(FieldError::required(&path.child("rule"), "rule is not specified"));
        } else if !message.is_empty() && message.trim().is_empty() {
            errors.push(FieldError::invalid(&field_path, message, "must be non-empty if specified"));
        } else if has_line_break(message.trim()) {
            errors.push(FieldError::invalid(&field_path, message, "must not contain line breaks"));
        } else if has_line_break(expression) && message.trim().is_empty() {
            errors.push(FieldError::required(&field_path, "message must be specified if rule contains line breaks"));
        }

        let expression = text(rule, "messageExpression");
        if !expression.is_empty() && expression.trim().is_empty() {
            let detail = "messageExpression must be non-empty if specified";
            errors.push(FieldError::required(&path.child("messageExpression"), detail));
        }

        if has(rule, "reason") {
            checks::one_of(errors, &path.child("reason"), text(rule, "reason"), REASONS);
        }

        let (rule_path, field_path) = (text(rule, "fieldPath"), path.child("fieldPath"));
        if !rule_path.is_empty() && rule_path.trim().is_empty() {
            errors.push(FieldError::invalid(&field_path, rule_path, "must be non-empty if specified"));
        }
        if has_line_break(rule_path) {
            errors.push(FieldError::invalid(&field_path, rule_path, "must not contain line breaks"));
        }
        if !rule_path.is_empty() && paths::find(rule_path, schema, true).is_err() {
            errors.push(FieldError::invalid(&field_path, rule_path, "must be a valid path"));
        }
    }
}

/// Compiles the rules of an otherwise valid schema. `uncorrelated` is the enclosing list, if any, whose items cannot be
/// correlated with their old values.
pub(super) fn check(
    schema: &Value,
    context: &CelContext<'_>,
    uncorrelated: Option<&Path>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let Some(decl) = context.decl.as_deref() else { return };
    for (index, rule) in list(schema, "x-kubernetes-validations").iter().enumerate() {
        let path = path.child("x-kubernetes-validations").index(index);
        let uses_old = compile(rule, context, decl, &path, errors);
        if uses_old && let Some(list) = uncorrelated {
            let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {list}");
            errors.push(FieldError::invalid(&path.child("rule"), text(rule, "rule"), detail));
        } else if !uses_old && has(rule, "optionalOldSelf") {
            let detail = "may not be set if oldSelf is not used in rule";
            let field_path = path.child("optionalOldSelf");
            errors.push(FieldError::invalid(&field_path, flag(rule, "optionalOldSelf"), detail));
        }
    }
}

/// Compiles a rule and its `messageExpression`. Returns whether it is a transition rule, that is, uses `oldSelf`.
fn compile(rule: &Value, context: &CelContext<'_>, decl: &Decl, path: &Path, errors: &mut ErrorList) -> bool {
    let env = rule_environment(decl, flag(rule, "optionalOldSelf"));
    let reject = |errors: &mut ErrorList, name: &str, detail: &str| {
        errors.push(checks::rendered_error(ErrorKind::Invalid, &path.child(name), &RULE.render(rule), detail));
    };
    let uses_old = match Program::compile(text(rule, "rule"), &env) {
        Err(error) => {
            reject(errors, "rule", &format!("compilation failed: {error}"));
            return false;
        }
        Ok(program) if !matches!(program.result_type(), Type::Bool) => {
            reject(errors, "rule", "cel expression must evaluate to a bool");
            return false;
        }
        Ok(program) => {
            let cost =
                program.cost(decl).saturating_mul(context.max_cardinality.unwrap_or_else(|| decl.max_cardinality()));
            context.budget.charge(cost, "rule", path.child("rule"), errors);
            program.refers_to("oldSelf")
        }
    };

    let expression = text(rule, "messageExpression");
    if expression.is_empty() {
        return uses_old;
    }

    match Program::compile(expression, &env) {
        Err(error) => reject(errors, "messageExpression", &format!("messageExpression compilation failed: {error}")),
        Ok(program) if !matches!(program.result_type(), Type::String) => {
            reject(errors, "messageExpression", "messageExpression must evaluate to a string");
        }
        // Unlike the rule's cost, this is not multiplied by the cardinality.
        Ok(program) => {
            let path = path.child("messageExpression");
            context.budget.charge(program.cost(decl), "messageExpression", path, errors);
        }
    }
    uses_old
}

/// Builds the CEL environment of a validation rule, in which `self` and `oldSelf` have the type of `decl`. With
/// `optional_old`, `oldSelf` is an optional.
pub fn rule_environment(decl: &Decl, optional_old: bool) -> Environment {
    let old =
        if optional_old { Type::Opaque("optional_type".into(), Arc::new([decl.ty.clone()])) } else { decl.ty.clone() };
    Environment::new([("self", decl.ty.clone()), ("oldSelf", old)])
}

/// Estimated cost limit for one expression.
const COST_MAX: u64 = 10_000_000;
/// Estimated cost limit for all expressions of a schema.
const TOTAL_COST_MAX: u64 = 100_000_000;
/// How many of the most expensive expressions are reported when the total exceeds its limit.
const REPORTED_EXPRESSIONS_MAX: usize = 4;
const ADVICE: &str = "(try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)";

/// The CEL type and cardinality of one node of a schema (upstream's `CELSchemaContext`).
pub(super) struct CelContext<'s> {
    decl: Option<Arc<Decl>>,
    /// Maximum occurrences of this node in an object; `None` if an enclosing list or map is unbounded.
    max_cardinality: Option<u64>,
    budget: &'s CostBudget,
    /// Maximum occurrences of each child per occurrence of this node.
    max_elements: Option<u64>,
    schema: &'s Value,
}

impl<'s> CelContext<'s> {
    /// Returns the context of the root schema.
    pub(super) fn root(schema: &'s Value, budget: &'s CostBudget) -> Self {
        let decl = Decl::from_schema(schema, true, "selfType").map(Arc::new);
        Self { decl, max_cardinality: Some(1), budget, max_elements: max_elements_of(schema), schema }
    }

    /// Returns the context of a property.
    pub(super) fn field(&self, name: &str) -> Self {
        let decl = self.decl.as_ref().and_then(|decl| decl.field(name)).cloned();
        self.child(decl, field(field(self.schema, "properties"), name))
    }

    /// Returns the context of a list's items or a map's values.
    pub(super) fn element(&self) -> Self {
        let decl = self.decl.as_ref().and_then(|decl| decl.element()).cloned();
        let name = if has(self.schema, "items") { "items" } else { "additionalProperties" };
        self.child(decl, field(self.schema, name))
    }

    fn child(&self, decl: Option<Arc<Decl>>, schema: &'s Value) -> Self {
        let max_cardinality = self
            .max_cardinality
            .zip(self.max_elements)
            .map(|(max_cardinality, per_parent)| max_cardinality.saturating_mul(per_parent));
        Self { decl, max_cardinality, budget: self.budget, max_elements: max_elements_of(schema), schema }
    }
}

/// Returns the maximum occurrences of each child of `schema`, or `None` if unbounded.
fn max_elements_of(schema: &Value) -> Option<u64> {
    let limit = |name: &str| int(schema, name).map(|limit| u64::try_from(limit).unwrap_or(0));
    match text(schema, "type") {
        "object" if has(schema, "additionalProperties") => limit("maxProperties"),
        "array" => limit("maxItems"),
        _ => Some(1),
    }
}

/// Accumulates the estimated cost of a schema's expressions.
#[derive(Default)]
pub(super) struct CostBudget(RefCell<CostTotals>);

#[derive(Default)]
struct CostTotals {
    total: u64,
    most_expensive: Vec<(u64, Path)>,
}

impl CostBudget {
    fn charge(&self, cost: u64, field_name: &str, path: Path, errors: &mut ErrorList) {
        if cost > COST_MAX {
            let detail =
                format!("estimated {field_name} cost exceeds budget by factor of {} {ADVICE}", factor(cost, COST_MAX));
            errors.push(FieldError::forbidden(&path, detail));
        }
        let mut totals = self.0.borrow_mut();
        totals.total = totals.total.saturating_add(cost);
        if cost >= TOTAL_COST_MAX / 100 {
            totals.most_expensive.push((cost, path));
        }
    }

    /// Reports an error if the total exceeds the per-schema limit.
    pub(super) fn check(&self, path: &Path, errors: &mut ErrorList) {
        let mut totals = self.0.take();
        if totals.total <= TOTAL_COST_MAX {
            return;
        }

        totals.most_expensive.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, path) in totals.most_expensive.iter().take(REPORTED_EXPRESSIONS_MAX) {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors.push(FieldError::forbidden(path, detail));
        }

        let factor = factor(totals.total, TOTAL_COST_MAX);
        let detail = format!(
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema exceeds budget by factor of {factor} {ADVICE}"
        );
        errors.push(FieldError::forbidden(path, detail));
    }
}

#[allow(clippy::cast_precision_loss, reason = "only used in a message")]
fn factor(cost: u64, max: u64) -> String {
    let factor = cost as f64 / max as f64;
    match factor {
        _ if factor > 100.0 => "more than 100x".into(),
        // More digits, so that it does not round to "1.0x".
        _ if factor < 1.5 => format!("{factor:.6}x"),
        _ => format!("{factor:.1}x"),
    }
}
