//! Validates custom resources against their schema, with the same order and messages as kube-apiserver.
//!
//! Every applicable check runs, even after a failure. Updates are ratcheted: errors in unchanged values are ignored, so
//! a stricter CRD does not block updates to existing objects.

use std::collections::{HashMap, HashSet};

use serde_json::{Number, Value};

use super::{Rules, format::has_format};
use crate::{
    field::{ErrorList, FieldError, Path},
    gotext,
    map_list::MapList,
    schema::{Kind, Merge, Schema},
};

/// Validates a custom resource. On update, `old` enables ratcheting.
pub fn validate(schema: &Schema, object: &Value, old: Option<&Value>) -> ErrorList {
    Validator { base: Path::root() }.check_value(schema, object, old, "").unique_errors()
}

/// Validates only `status`, for an update of the status subresource.
pub fn validate_status(schema: &Schema, object: &Value, old: &Value) -> ErrorList {
    match (schema.field("status"), object.get("status")) {
        (Some(schema), Some(status)) => {
            Validator { base: Path::new("status") }.check_value(schema, status, old.get("status"), "").unique_errors()
        }
        _ => ErrorList::new(),
    }
}

/// Validates a value against a subschema, reporting errors under `path`.
pub fn validate_subschema(schema: &Schema, value: &Value, path: &Path) -> ErrorList {
    Validator { base: path.clone() }.check_value(schema, value, None, "").unique_errors()
}

/// Reports duplicate items in lists whose `x-kubernetes-list-type` is `set` or `map`.
pub fn validate_lists(schema: &Schema, object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    schema.walk(object, &Path::root(), &mut |schema, value, path| {
        if let Value::Array(items) = value {
            check_duplicates(&schema.merge, items, path, &mut errors);
        }
    });
    errors
}

/// The result of validating one value.
#[derive(Default)]
struct Outcome {
    errors: Vec<FieldError>,
    /// The number of checks that passed. If all alternatives of `anyOf` or `oneOf` fail, the first with the highest
    /// count is reported.
    passed: usize,
}

impl Outcome {
    fn push(&mut self, error: FieldError) {
        self.errors.push(error);
    }

    fn merge(&mut self, other: Self) {
        self.errors.extend(other.errors);
        self.passed += other.passed;
    }

    /// Returns the first occurrence of each error.
    fn unique_errors(&self) -> ErrorList {
        let mut seen = HashSet::new();
        self.errors.iter().filter(|error| seen.insert(*error)).cloned().collect()
    }
}

/// `base` prefixes the field path of each error, but not the path quoted in its message.
struct Validator {
    base: Path,
}

impl Validator {
    fn path(&self, location: &str) -> Path {
        let location = location.strip_prefix('.').unwrap_or(location);
        if location.is_empty() { self.base.clone() } else { self.base.child(location) }
    }

    fn invalid(&self, location: &str, value: impl Into<Value>, detail: &str) -> FieldError {
        FieldError::invalid(&self.path(location), value, format!("{location} in body {detail}"))
    }

    fn wrong_type(&self, location: &str, expected: &str, actual: &str) -> FieldError {
        let detail = format!("{location} in body must be of type {expected}: {}", gotext::quote(actual));
        FieldError::type_invalid(&self.path(location), actual, detail)
    }

    /// Builds an error that upstream reports without a path of its own.
    fn root_error(&self, detail: String) -> FieldError {
        FieldError::invalid(&self.base, "", detail)
    }

    fn check_value(&self, schema: &Schema, value: &Value, old: Option<&Value>, location: &str) -> Outcome {
        let Some(rules) = &schema.rules else { return Outcome::default() };
        let mut outcome = Outcome::default();
        if value.is_null() {
            if rules.types.is_empty() || rules.nullable {
                outcome.passed += 1;
            } else {
                outcome.push(self.wrong_type(location, &rules.types.join(","), "null"));
            }
            self.check_enum(rules, value, location, &mut outcome);
        } else {
            self.check_type(rules, value, location, &mut outcome);
            outcome.merge(self.check_combinators(rules, value, old, location));
            match value {
                Value::Number(number) => self.check_number(rules, number, value, location, &mut outcome),
                Value::String(text) => self.check_string(rules, text, location, &mut outcome),
                Value::Array(items) => self.check_array(schema, rules, items, old, location, &mut outcome),
                _ => {}
            }

            self.check_enum(rules, value, location, &mut outcome);
            if value.is_object() {
                self.check_object(schema, rules, value, old, location, &mut outcome);
            }
            outcome.passed += 3;
        }

        if old == Some(value) {
            outcome.errors.clear();
        }
        outcome
    }

    fn check_type(&self, rules: &Rules, value: &Value, location: &str, outcome: &mut Outcome) {
        if rules.types.is_empty() && rules.format.is_none() {
            return;
        }

        let (kind, format) = json_type(value);
        let has = |expected: &str| rules.types.contains(&expected);

        // A number with no fractional part is an integer, even if written as `1.0`.
        let is_integer = value.as_f64().is_some_and(|number| number.fract() == 0.0);
        let fits = has(kind) || kind == "number" && is_integer && has("integer") || kind == "integer" && has("number");
        let is_textual = value.is_string() || value.is_array();
        outcome.passed += 1;

        match &rules.format {
            Some(expected) if !is_textual && !fits && expected != format => {
                outcome.push(self.wrong_type(location, expected, format))
            }
            Some(_) if is_textual && !has("number") && !has("integer") => outcome.passed += 1,
            _ if fits => outcome.passed += 1,
            _ => outcome.push(self.wrong_type(location, &rules.types.join(","), kind)),
        }
    }

    fn check_enum(&self, rules: &Rules, value: &Value, location: &str, outcome: &mut Outcome) {
        let is_same = |one: &Value| match (one.as_f64(), value.as_f64()) {
            (Some(one), Some(other)) => one.to_bits() == other.to_bits(),
            _ => !value.is_null() && one == value,
        };
        let Some(allowed) = rules.allowed.as_ref().filter(|allowed| !allowed.is_empty()) else { return };
        if !allowed.iter().any(is_same) {
            let supported: Vec<String> =
                allowed.iter().map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)).collect();
            outcome.push(FieldError::not_supported(&self.path(location), value.clone(), &supported));
        }
    }

    fn check_number(&self, rules: &Rules, number: &Number, value: &Value, location: &str, outcome: &mut Outcome) {
        outcome.passed += 2;
        let actual = number.as_f64().unwrap_or_default();
        if rules.types == ["integer"] {
            let integer =
                number.as_i64().or_else(|| (actual.fract() == 0.0 && actual.abs() < 9.2e18).then_some(actual as i64));
            let (fits, which) = match rules.format.as_deref() {
                Some("int32") => (integer.is_some_and(|integer| i32::try_from(integer).is_ok()), "with format int32"),
                Some("int64") => (integer.is_some(), "with format int64"),
                _ => (integer.is_some(), "(default format)"),
            };
            if !fits {
                outcome.push(self.root_error(format!("Checked value must be of type integer {which} in {location}")));
            }
        }

        let float = |number: &Number| number.as_f64().unwrap_or_default();
        // For an integer value, upstream prints the bound truncated to an integer.
        let format_bound = |bound: &Number| match number.is_f64() {
            true => gotext::float(float(bound)),
            false => format!("{:.0}", float(bound).trunc()),
        };

        if let Some(factor) = &rules.multiple_of {
            let times = actual / float(factor);
            if (times - times.round()).abs() > f64::EPSILON * times.abs().max(1.0) {
                outcome.push(self.invalid(
                    location,
                    value.clone(),
                    &format!("should be a multiple of {}", format_bound(factor)),
                ));
            }
        }

        if let Some((bound, exclusive)) = &rules.minimum
            && (actual < float(bound) || *exclusive && actual <= float(bound))
        {
            let than = if *exclusive { "greater than" } else { "greater than or equal to" };
            outcome.push(self.invalid(location, value.clone(), &format!("should be {than} {}", format_bound(bound))));
        }

        if let Some((bound, exclusive)) = &rules.maximum
            && (actual > float(bound) || *exclusive && actual >= float(bound))
        {
            let than = if *exclusive { "less than" } else { "less than or equal to" };
            outcome.push(self.invalid(location, value.clone(), &format!("should be {than} {}", format_bound(bound))));
        }
    }

    /// Reports only the first failure among `maxLength`, `minLength` and `pattern`.
    fn check_string(&self, rules: &Rules, text: &str, location: &str, outcome: &mut Outcome) {
        outcome.passed += 1;
        let size = text.chars().count();
        if let Some(max) = rules.max_length.filter(|max| size > *max) {
            outcome.push(FieldError::too_long(&self.path(location), max));
        } else if let Some(min) = rules.min_length.filter(|min| size < *min) {
            outcome.push(self.invalid(location, text, &format!("should be at least {min} chars long")));
        } else if let Some((_, pattern)) = rules.pattern.as_ref().filter(|(regex, _)| !regex.is_match(text)) {
            outcome.push(self.invalid(location, text, &format!("should match '{pattern}'")));
        }

        if let Some(format) = &rules.format {
            outcome.passed += 1;
            if !has_format(text, format) {
                outcome.push(self.wrong_type(location, format, text));
            }
        }
    }

    fn check_array(
        &self,
        schema: &Schema,
        rules: &Rules,
        items: &[Value],
        old: Option<&Value>,
        location: &str,
        outcome: &mut Outcome,
    ) {
        outcome.passed += 2;
        if let Kind::List(child) = &schema.kind {
            let old_items = match (&schema.merge, old) {
                (Merge::Keyed(keys), Some(Value::Array(old))) => Some(MapList::new(keys, old)),
                _ => None,
            };
            for (index, item) in items.iter().enumerate() {
                let old_item = old_items.as_ref().and_then(|old_items| old_items.get(item));
                outcome.merge(self.check_value(child, item, old_item, &format!("{location}[{index}]")));
            }
        }

        let size = items.len();
        if let Some(min) = rules.min_items.filter(|min| size < *min) {
            outcome.push(self.invalid(location, size, &format!("should have at least {min} items")));
        }
        if let Some(max) = rules.max_items.filter(|max| size > *max) {
            outcome.push(FieldError::too_many(&self.path(location), size, max));
        }
        if rules.unique_items && items.iter().collect::<HashSet<_>>().len() < size {
            outcome.push(self.invalid(location, "", "shouldn't contain duplicates"));
        }
    }

    fn check_object(
        &self,
        schema: &Schema,
        rules: &Rules,
        value: &Value,
        old: Option<&Value>,
        location: &str,
        outcome: &mut Outcome,
    ) {
        outcome.passed += 1;
        let Some(fields) = value.as_object() else { return };
        let size = fields.len();
        if let Some(min) = rules.min_properties.filter(|min| size < *min) {
            outcome.push(self.invalid(location, size, &format!("should have at least {min} properties")));
        }
        if let Some(max) = rules.max_properties.filter(|max| size > *max) {
            outcome.push(FieldError::too_many(&self.path(location), size, max));
        }

        for (name, value) in fields {
            let meta_schema =
                rules.meta_schemas.iter().find(|(meta_field, _)| meta_field == name).map(|(_, schema)| schema);
            let declared = match &schema.kind {
                Kind::Struct(structure) => meta_schema.or_else(|| structure.field(name).map(|field| &field.schema)),
                _ => None,
            };
            let Some(child) = declared.or_else(|| schema.field(name)) else { continue };
            let child_path =
                if location.is_empty() && declared.is_some() { name.clone() } else { format!("{location}.{name}") };

            // The `apiVersion` and `kind` that the old object was written with are unknown, so they are never
            // ratcheted.
            let skip_ratcheting = location.is_empty() && matches!(name.as_str(), "apiVersion" | "kind");
            let old = old.filter(|_| !skip_ratcheting).and_then(|old| old.get(name));
            outcome.merge(self.check_value(child, value, old, &child_path));
        }

        for name in rules.required.iter().filter(|name| !fields.contains_key(*name)) {
            outcome.push(FieldError::required(&self.path(&format!("{location}.{name}")), ""));
        }
    }

    fn check_combinators(&self, rules: &Rules, value: &Value, old: Option<&Value>, location: &str) -> Outcome {
        let mut outcome = Outcome { passed: 1, ..Outcome::default() };
        let run = |schema: &Schema| self.check_value(schema, value, old, location);
        let quoted = gotext::quote(location);
        if !rules.any_of.is_empty() {
            let (valid, best) = pick_alternative(rules.any_of.iter().map(run), true);
            if valid == 0 {
                outcome.push(self.root_error(format!("{quoted} must validate at least one schema (anyOf)")));
            }
            outcome.merge(best);
        }

        if !rules.one_of.is_empty() {
            let (valid, best) = pick_alternative(rules.one_of.iter().map(run), false);
            if valid != 1 {
                let how = if valid == 0 { "none valid".to_owned() } else { format!("{valid} valid alternatives") };
                outcome.push(
                    self.root_error(format!("{quoted} must validate one and only one schema (oneOf). Found {how}")),
                );
            }
            if valid < 2 {
                outcome.merge(best);
            }
        }

        let mut valid = 0;
        for one in rules.all_of.iter().map(run) {
            valid += usize::from(one.errors.is_empty());
            outcome.merge(one);
        }

        if valid < rules.all_of.len() {
            let more = if valid == 0 { ". None validated" } else { "" };
            outcome.push(self.root_error(format!("{quoted} must validate all the schemas (allOf){more}")));
        }

        if rules.not.as_ref().is_some_and(|not| run(not).errors.is_empty()) {
            outcome.push(self.root_error(format!("{quoted} must not validate the schema (not)")));
        }
        outcome
    }
}

/// Returns the number of valid alternatives and the result to report: the first valid one, or else the one that passed
/// the most checks.
fn pick_alternative(alternatives: impl Iterator<Item = Outcome>, first_is_enough: bool) -> (usize, Outcome) {
    let mut valid: usize = 0;
    let mut best: Option<Outcome> = None;
    for one in alternatives {
        if one.errors.is_empty() {
            valid += 1;
            if valid == 1 {
                best = Some(one);
            }
            if first_is_enough {
                break;
            }
        } else if valid == 0 && best.as_ref().is_none_or(|best| one.passed > best.passed) {
            best = Some(one);
        }
    }

    (valid, best.unwrap_or_default())
}

/// Reports each duplicated value or key once, at its second occurrence.
fn check_duplicates(merge: &Merge, items: &[Value], path: &Path, errors: &mut ErrorList) {
    let identities: Vec<Value> = match merge {
        Merge::Set => items.to_vec(),
        Merge::Keyed(keys) => {
            if let Some((index, item)) = items.iter().enumerate().find(|(_, item)| !item.is_object() && !item.is_null())
            {
                let detail = "must be an object for an array of list-type map";
                errors.push(FieldError::invalid(&path.index(index), item.clone(), detail));
                return;
            }
            let key_fields = |item: &Value| {
                let keys = keys.iter().filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
                Value::Object(keys.collect())
            };
            items.iter().map(key_fields).collect()
        }
        _ => return,
    };

    let mut counts: HashMap<&Value, usize> = HashMap::new();
    for (index, identity) in identities.iter().enumerate() {
        let count = counts.entry(identity).or_default();
        *count += 1;
        if *count == 2 {
            errors.push(FieldError::duplicate(&path.index(index), identity.clone()));
        }
    }
}

/// Returns the JSON type of a value and, for numbers, its format.
fn json_type(value: &Value) -> (&'static str, &'static str) {
    match value {
        Value::Null => ("null", ""),
        Value::Bool(_) => ("boolean", ""),
        Value::Number(number) if number.is_f64() => ("number", "float64"),
        Value::Number(_) => ("integer", "int64"),
        Value::String(_) => ("string", ""),
        Value::Array(_) => ("array", ""),
        Value::Object(_) => ("object", ""),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;
    use crate::schema::custom::compile_subschema;

    #[test]
    fn repeated_error_is_reported_at_its_first_occurrence() {
        let schema = compile_subschema(&json!({"type": "object", "required": ["b", "a", "b"]}), false);
        let errors = validate(&schema, &json!({}), None);
        assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), ["b", "a"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn duplicate_is_reported_at_its_second_occurrence(items in vec((0..4).prop_map(Value::from), 0..12)) {
            let path = Path::new("list");
            let expected: ErrorList = (0..items.len())
                .filter(|&index| items[..index].iter().filter(|earlier| **earlier == items[index]).count() == 1)
                .map(|index| FieldError::duplicate(&path.index(index), items[index].clone()))
                .collect();

            let mut errors = ErrorList::new();
            check_duplicates(&Merge::Set, &items, &path, &mut errors);
            prop_assert_eq!(errors, expected);
        }
    }
}
