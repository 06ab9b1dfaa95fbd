//! Checks an apply configuration for undeclared fields, wrong types, and list items with missing or duplicate keys.

use std::collections::HashSet;

use serde_json::Value;

use super::{
    PathElement,
    shape::{Shape, key_element, shape, value_element},
};
use crate::{
    budget::MESSAGES_MAX,
    gotext,
    schema::{Kind, Schema},
};

/// Validates an apply configuration against its schema.
///
/// # Errors
/// Returns all errors as one message, in the format that Kubernetes uses.
pub fn validate(schema: &Schema, object: &Value) -> Result<(), String> {
    let mut errors = Vec::new();
    walk(Some(schema), object, String::new(), &mut errors);
    match &errors[..] {
        [] => Ok(()),
        [error] => Err(error.clone()),
        errors => {
            Err(format!("errors:\n{}", errors.iter().map(|error| format!("  {error}")).collect::<Vec<_>>().join("\n")))
        }
    }
}

fn report(errors: &mut Vec<String>, path: &str, message: &str) {
    if errors.len() < MESSAGES_MAX {
        errors.push(if path.is_empty() { message.to_owned() } else { format!("{path}: {message}") });
    }
}

fn walk(schema: Option<&Schema>, value: &Value, path: String, errors: &mut Vec<String>) {
    let Some(schema) = schema else { return };
    match (&schema.kind, value) {
        (_, Value::Null) | (Kind::Any | Kind::Union(_), _) => {}
        (Kind::Bool, Value::Bool(_))
        | (Kind::Int(_) | Kind::Float, Value::Number(_))
        | (Kind::String | Kind::Bytes | Kind::Time | Kind::MicroTime, Value::String(_))
        | (Kind::Quantity | Kind::IntOrString, Value::String(_) | Value::Number(_) | Value::Bool(_)) => {}
        (Kind::Bool, other) => report(errors, &path, &format!("expected boolean, got {}", format_pointer(other))),
        (Kind::Int(_) | Kind::Float, other) => {
            report(errors, &path, &format!("expected numeric (int or float), got {}", gotext::type_name(other)));
        }
        (Kind::String | Kind::Bytes | Kind::Time | Kind::MicroTime, other) => {
            report(errors, &path, &format!("expected string, got {}", format_wrapper(other)));
        }
        (Kind::Quantity | Kind::IntOrString, other) => {
            report(errors, &path, &format!("expected any scalar, got {}", format_pointer(other)));
        }
        (Kind::List(items), Value::Array(list)) => {
            let shape = shape(Some(schema));
            let mut seen = HashSet::new();
            for (index, item) in list.iter().enumerate() {
                let element = match shape {
                    Shape::Keyed(keys) => key_element(item, keys, Some(items)),
                    Shape::Values => value_element(item),
                    _ => Ok(PathElement::Index(index)),
                };

                match element {
                    Err(message) => return report(errors, &path, &format!("element {index}: {message}")),
                    Ok(element) => {
                        if seen.contains(&element) {
                            report(errors, &path, &format!("duplicate entries for key {element}"));
                        }
                        walk(Some(items), item, format!("{path}{element}"), errors);
                        seen.insert(element);
                    }
                }
            }
        }
        (Kind::Map(_), Value::Object(fields)) => {
            for (name, value) in fields {
                walk(schema.field(name), value, format!("{path}.{name}"), errors);
            }
        }
        (Kind::Struct(structure), Value::Object(fields)) => {
            for (name, value) in fields {
                match schema.field(name) {
                    Some(child) => walk(Some(child), value, format!("{path}.{name}"), errors),
                    None if structure.preserves_unknown => {}
                    None => return report(errors, &format!("{path}.{name}"), "field not declared in schema"),
                }
            }
        }
        (Kind::List(_), other) => report(errors, &path, &format!("expected list, got {}", format_wrapper(other))),
        (Kind::Map(_) | Kind::Struct(_), other) => {
            report(errors, &path, &format!("expected map, got {}", format_wrapper(other)))
        }
    }
}

fn format_pointer(value: &Value) -> String {
    format!("&{{{}}}", gotext::plain(value))
}

/// Formats a value as Go prints its `valueUnstructured` wrapper with `%#v`.
fn format_wrapper(value: &Value) -> String {
    match value {
        Value::String(text) => format!("&value.valueUnstructured{{Value:{}}}", gotext::quote(text)),
        other => format!("&value.valueUnstructured{{Value:{}}}", gotext::plain(other)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use serde_json::json;

    use super::*;
    use crate::schema::builtin;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_repeated_item_is_reported_in_order(names in vec("[a-d]", 0..8)) {
            let expected: Vec<String> = (0..names.len())
                .filter(|&index| names[..index].contains(&names[index]))
                .map(|index| format!(".metadata.finalizers: duplicate entries for key [={:?}]", names[index]))
                .collect();

            let pod = builtin::of("", "v1", "Pod").unwrap();
            let mut errors = Vec::new();
            walk(Some(&pod), &json!({"metadata": {"finalizers": names}}), String::new(), &mut errors);
            prop_assert_eq!(errors, expected);
        }
    }
}
