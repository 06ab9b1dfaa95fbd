//! CEL validation rules of a CRD (`x-kubernetes-validations`), compiled once per schema.
//!
//! `self` is the value at the rule's schema node. A rule that references `oldSelf` is a transition rule and runs only
//! where the old value can be correlated: by name for fields, by key for map-type lists. With validation ratcheting, a
//! failure on an unchanged value is only a warning.

use std::collections::BTreeMap;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    json::str_field,
    map_list::MapList,
};
use cel::{Decl, EvalError, PER_CALL_LIMIT, PER_OBJECT_LIMIT, Program, Value as CelValue};
use serde_json::Value;

/// Maximum length in bytes of a `messageExpression` result.
const MESSAGE_MAX: usize = 5 * 1024;

/// The compiled rules of a schema.
#[derive(Debug)]
pub struct Rules(Node);

/// A schema node that has rules, or descendants with rules.
#[derive(Debug)]
struct Node {
    decl: Option<std::sync::Arc<Decl>>,
    kind: String,
    rules: Vec<Rule>,
    fields: BTreeMap<String, Node>,
    /// Node for list items or map values.
    element: Option<Box<Node>>,
    /// Whether children can be correlated with their old values.
    correlates: bool,
    keys: Vec<Box<str>>,
}

#[derive(Debug)]
struct Rule {
    program: Result<Program, cel::CompileError>,
    text: String,
    message: String,
    message_program: Option<Program>,
    reason: String,
    field_path: String,
    optional_old: bool,
    uses_old: bool,
}

impl Rules {
    /// Compiles the rules of `schema`; `None` if it has none.
    pub fn from_schema(schema: &Value) -> Option<Self> {
        if !mentions_rules(schema) {
            return None;
        }
        let decl = Decl::from_schema(schema, true, "selfType").map(std::sync::Arc::new);
        Node::build(schema, decl).map(Self)
    }

    /// Evaluates the rules on a created or updated object. Returns the errors and the ratcheted warnings.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> (ErrorList, Vec<String>) {
        let mut run =
            Evaluation { errors: ErrorList::new(), warnings: Vec::new(), budget: PER_OBJECT_LIMIT, stopped: false };
        run.node(&self.0, &Path::root(), new, old, old.is_some_and(|old| old == new));
        (run.errors, run.warnings)
    }
}

fn mentions_rules(schema: &Value) -> bool {
    match schema {
        Value::Object(fields) => fields.contains_key("x-kubernetes-validations") || fields.values().any(mentions_rules),
        Value::Array(items) => items.iter().any(mentions_rules),
        _ => false,
    }
}

impl Node {
    fn build(schema: &Value, decl: Option<std::sync::Arc<Decl>>) -> Option<Self> {
        let declared = schema.get("x-kubernetes-validations").and_then(Value::as_array).into_iter().flatten();
        let rules: Vec<Rule> = match &decl {
            Some(decl) => declared.map(|rule| Rule::compile(rule, schema, decl)).collect(),
            None => Vec::new(),
        };

        let properties = schema.get("properties").and_then(Value::as_object).into_iter().flatten();
        let fields: BTreeMap<String, Self> = properties
            .filter_map(|(name, property)| {
                let child = decl.as_ref().and_then(|decl| decl.field(name)).cloned();
                Some((name.clone(), Self::build(property, child)?))
            })
            .collect();

        let element = ["items", "additionalProperties"]
            .iter()
            .find_map(|name| schema.get(name).filter(|child| child.is_object()));
        let element = element.and_then(|child| {
            let decl = decl.as_ref().and_then(|decl| decl.element()).cloned();
            Self::build(child, decl).map(Box::new)
        });
        if rules.is_empty() && fields.is_empty() && element.is_none() {
            return None;
        }

        let list = str_field(schema, "x-kubernetes-list-type");
        let keys = schema.get("x-kubernetes-list-map-keys").and_then(Value::as_array).into_iter().flatten();
        let kind = str_field(schema, "type").to_owned();
        let correlates = kind != "array" || list == "map";
        let keys = keys.filter_map(|key| key.as_str().map(Box::from)).collect();
        Some(Self { decl, kind, rules, fields, element, correlates, keys })
    }

    /// Indexes the items of the old list, if they can be correlated.
    fn old_items<'a>(&'a self, old: Option<&'a Value>) -> Option<MapList<'a>> {
        let old = old?.as_array().filter(|_| self.correlates)?;
        Some(MapList::new(&self.keys, old))
    }
}

impl Rule {
    fn compile(rule: &Value, schema: &Value, decl: &Decl) -> Self {
        let optional_old = rule.get("optionalOldSelf").and_then(Value::as_bool).unwrap_or_default();
        let env = apis::rule_environment(decl, optional_old);
        let program = Program::compile(str_field(rule, "rule"), &env);
        let uses_old = program.as_ref().is_ok_and(|program| program.refers_to("oldSelf"));
        let expression = str_field(rule, "messageExpression");
        Self {
            program,
            text: str_field(rule, "rule").trim().to_owned(),
            message: str_field(rule, "message").trim().to_owned(),
            message_program: Some(expression)
                .filter(|text| !text.is_empty())
                .and_then(|text| Program::compile(text, &env).ok()),
            reason: str_field(rule, "reason").to_owned(),
            field_path: apis::field_path(str_field(rule, "fieldPath"), schema).unwrap_or_default(),
            optional_old,
            uses_old,
        }
    }

    /// Returns the text that identifies the rule in evaluation errors.
    fn label(&self) -> &str {
        if self.message.is_empty() { &self.text } else { &self.message }
    }

    /// Builds the error for a failed rule. Objects and arrays are not echoed in it.
    fn error(&self, path: &Path, kind: &str, value: &Value, detail: String) -> FieldError {
        let bad_value = (!matches!(kind, "object" | "array")).then(|| value.clone());
        match self.reason.as_str() {
            "FieldValueForbidden" => FieldError::forbidden(path, detail),
            "FieldValueRequired" => FieldError::required(path, detail),
            "FieldValueDuplicate" => FieldError::new(ErrorKind::Duplicate, path, bad_value, ""),
            _ => FieldError::new(ErrorKind::Invalid, path, bad_value, detail),
        }
    }
}

struct Evaluation {
    errors: ErrorList,
    warnings: Vec<String>,
    budget: u64,
    stopped: bool,
}

impl Evaluation {
    fn node(&mut self, node: &Node, path: &Path, new: &Value, old: Option<&Value>, unchanged: bool) {
        if new.is_null() || self.stopped {
            return;
        }

        let old = old.filter(|old| !old.is_null());
        if !node.rules.is_empty()
            && let Some(decl) = &node.decl
        {
            self.rules(node, decl, path, new, old, unchanged);
        }

        match new {
            Value::Array(items) => {
                let Some(element) = &node.element else { return };
                let old_items = node.old_items(old);
                for (index, item) in items.iter().enumerate() {
                    let old_value = old_items.as_ref().and_then(|old_items| old_items.get(item));
                    let is_unchanged = old_value.map_or(unchanged, |old_value| old_value == item);
                    self.node(element, &path.index(index), item, old_value, is_unchanged);
                }
            }
            Value::Object(fields) => {
                for (name, value) in fields {
                    let child = node.fields.get(name).map(|child| (child, path.child(name)));
                    let Some((child, at)) = child.or_else(|| Some((node.element.as_deref()?, path.key(name)))) else {
                        continue;
                    };
                    let old_value = old.filter(|_| node.correlates).and_then(|old| old.get(name));
                    let is_unchanged =
                        if node.correlates { old_value.is_some_and(|old_value| old_value == value) } else { unchanged };
                    self.node(child, &at, value, old_value, is_unchanged);
                }
            }
            _ => {}
        }
    }

    fn rules(&mut self, node: &Node, decl: &Decl, path: &Path, new: &Value, old: Option<&Value>, unchanged: bool) {
        let new_value = CelValue::typed(new, decl);
        let old_value = old.map(|old| CelValue::typed(old, decl));
        for rule in &node.rules {
            if rule.uses_old && old_value.is_none() && !rule.optional_old {
                continue;
            }

            let program = match &rule.program {
                Ok(program) => program,
                Err(msg) => {
                    self.errors.push(FieldError::invalid(
                        path,
                        node.kind.as_str(),
                        format!("rule compile error: {msg}"),
                    ));
                    continue;
                }
            };

            let old_self = match (rule.optional_old, &old_value) {
                (true, old_value) => CelValue::optional(old_value.clone()),
                (false, Some(old_value)) => old_value.clone(),
                (false, None) => CelValue::Null,
            };
            let variables = [("self", new_value.clone()), ("oldSelf", old_self)];
            let (outcome, cost) = program.run(&variables, PER_CALL_LIMIT);
            if matches!(outcome, Err(EvalError::CostExceeded)) {
                let detail = format!(
                    "'{}': no further validation rules will be run due to call cost exceeds limit for rule: {}",
                    EvalError::CostExceeded,
                    rule.label()
                );
                return self.stop(FieldError::invalid(path, node.kind.as_str(), detail));
            }

            if cost > self.budget {
                let detail =
                    "validation failed due to running out of cost budget, no further validation rules will be run";
                return self.stop(FieldError::invalid(path, node.kind.as_str(), detail));
            }

            self.budget -= cost;
            match outcome {
                Ok(value) if value.is_true() => continue,
                Ok(_) => {}
                Err(EvalError::NoSuchOverload) => {
                    let detail = format!(
                        "'no such overload': call arguments did not match a supported operator, function or macro signature for rule: {}",
                        rule.label()
                    );
                    self.errors.push(FieldError::invalid(path, node.kind.as_str(), detail));
                    continue;
                }
                Err(error) => {
                    let detail = format!("{error} evaluating rule: {}", rule.label());
                    self.errors.push(FieldError::invalid(path, node.kind.as_str(), detail));
                    continue;
                }
            }

            let at = if rule.field_path.is_empty() { path.clone() } else { path.child(&rule.field_path) };
            let detail = self.message(rule, &variables).unwrap_or_else(|| {
                if rule.message.is_empty() { format!("failed rule: {}", rule.text) } else { rule.message.clone() }
            });
            let error = rule.error(&at, &node.kind, new, detail);
            if unchanged && !rule.uses_old {
                self.warnings.push(error.to_string());
            } else {
                self.errors.push(error);
            }
        }
    }

    /// Evaluates `messageExpression`; `None` if it fails or its result is empty, too long or multi-line.
    fn message(&mut self, rule: &Rule, variables: &[(&str, CelValue); 2]) -> Option<String> {
        let (outcome, cost) = rule.message_program.as_ref()?.run(variables, PER_CALL_LIMIT.min(self.budget));
        self.budget = self.budget.saturating_sub(cost);
        let value = outcome.ok()?;
        let message = value.as_str()?.trim();
        (!message.is_empty() && message.len() <= MESSAGE_MAX && !message.contains('\n')).then(|| message.to_owned())
    }

    fn stop(&mut self, error: FieldError) {
        self.errors.push(error);
        self.stopped = true;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validate(rules: Value, new: Value, old: Option<Value>) -> (Vec<String>, usize) {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "x-kubernetes-validations": rules, "properties": {
            "n": {"type": "integer", "x-kubernetes-validations": [{"rule": "self < 10"}]},
            "s": {"type": "string"},
            "l": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"], "items": {
                "type": "object", "properties": {"k": {"type": "string"}, "v": {"type": "integer"}},
                "x-kubernetes-validations": [{"rule": "self.v >= oldSelf.v", "message": "must not shrink"}]}}}}}});
        let rules = Rules::from_schema(&schema).unwrap();
        let (errors, warnings) = rules.validate(&json!({"spec": new}), old.map(|old| json!({"spec": old})).as_ref());
        (errors.iter().map(ToString::to_string).collect(), warnings.len())
    }

    #[test]
    fn evaluates_rules_and_transition_rules() {
        let none = || json!([]);
        let item = |v: i64| json!({"l": [{"k": "a", "v": v}]});
        for (rules, new, old, want, warned) in [
            (none(), json!({"n": 5}), None, vec![], 0),
            (none(), json!({"n": 50}), None, vec!["spec.n: Invalid value: 50: failed rule: self < 10"], 0),
            // Ratcheting: an unchanged value only produces a warning.
            (none(), json!({"n": 50, "s": "b"}), Some(json!({"n": 50, "s": "a"})), vec![], 1),
            (
                none(),
                json!({"n": 51}),
                Some(json!({"n": 50})),
                vec!["spec.n: Invalid value: 51: failed rule: self < 10"],
                0,
            ),
            (none(), item(1), None, vec![], 0),
            (none(), item(2), Some(item(1)), vec![], 0),
            (none(), item(1), Some(item(2)), vec!["spec.l[0]: Invalid value: must not shrink"], 0),
            (
                json!([{"rule": "has(self.s)", "message": "s is needed", "reason": "FieldValueRequired", "fieldPath": ".s"}]),
                json!({}),
                None,
                vec!["spec.s: Required value: s is needed"],
                0,
            ),
            (
                json!([{"rule": "self.n < 3", "messageExpression": "'n is ' + string(self.n)", "reason": "FieldValueForbidden"}]),
                json!({"n": 4}),
                None,
                vec!["spec: Forbidden: n is 4"],
                0,
            ),
            (
                json!([{"rule": "self.s == 'a'"}]),
                json!({}),
                None,
                vec!["spec: Invalid value: \"object\": no such key: s evaluating rule: self.s == 'a'"],
                0,
            ),
            (
                json!([{"rule": "oldSelf.hasValue() || self.n == 1", "optionalOldSelf": true, "message": "starts at one"}]),
                json!({"n": 2}),
                None,
                vec!["spec: Invalid value: starts at one"],
                0,
            ),
        ] {
            let (errors, warnings) = validate(rules, new.clone(), old);
            assert_eq!((errors.iter().map(String::as_str).collect::<Vec<_>>(), warnings), (want, warned), "of {new}");
        }
    }
}
