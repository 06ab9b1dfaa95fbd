//! Field checks shared by many kinds. Each appends its errors to an [`ErrorList`].

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use crate::{golang::Struct, json};

/// Error detail for a change to an immutable field.
pub(crate) const IMMUTABLE: &str = "field is immutable";

/// Adds an `Invalid` error for each message.
pub(crate) fn invalid(errors: &mut ErrorList, path: &Path, value: impl Into<Value>, messages: Vec<String>) {
    if messages.is_empty() {
        return;
    }
    let value = value.into();
    errors.extend(messages.into_iter().map(|message| FieldError::invalid(path, value.clone(), message)));
}

/// Rejects a negative number.
pub(crate) fn non_negative(errors: &mut ErrorList, path: &Path, value: Option<i64>) {
    if let Some(value) = value.filter(|value| *value < 0) {
        errors.push(FieldError::invalid(path, value, "must be greater than or equal to 0"));
    }
}

/// Requires `value` to be in `allowed`, which the error lists in the given order.
pub(crate) fn one_of(errors: &mut ErrorList, path: &Path, value: &str, allowed: &[&str]) {
    if !allowed.contains(&value) {
        errors.push(FieldError::not_supported(path, value, allowed));
    }
}

/// Like [`one_of`], but reports an empty value as `Required`.
pub(crate) fn required_one_of(errors: &mut ErrorList, path: &Path, value: &str, allowed: &[&str]) {
    if value.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else {
        one_of(errors, path, value, allowed);
    }
}

/// Requires a non-empty string, and returns whether it is one.
pub(crate) fn required(errors: &mut ErrorList, path: &Path, value: &str) -> bool {
    if value.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    !value.is_empty()
}

/// Validates the field `name` of `rule`: a non-empty list in which `*` must be the only entry if present.
pub(crate) fn wildcard_list(
    errors: &mut ErrorList,
    path: &Path,
    rule: &Value,
    name: &str,
    empty_detail: &str,
    plural: &str,
) {
    let values = json::list(rule, name);
    let path = path.child(name);
    if values.is_empty() {
        errors.push(FieldError::required(&path, empty_detail));
    } else if values.len() > 1 && values.iter().any(|value| value == "*") {
        let detail = format!("if '*' is present, must not specify other {plural}");
        errors.push(FieldError::invalid(&path, values.to_vec(), detail));
    }
}

/// Rejects a change to the field `name`. A missing field equals `null`.
pub(crate) fn immutable(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value, name: &str) {
    let new = json::field(new, name);
    let old = json::field(old, name);
    if new != old {
        errors.push(FieldError::invalid(path, new.clone(), IMMUTABLE));
    }
}

/// Like [`immutable`], for a string. A missing field equals `""`.
pub(crate) fn immutable_string(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value, name: &str) {
    let new = json::text(new, name);
    let old = json::text(old, name);
    if new != old {
        errors.push(FieldError::invalid(path, new, IMMUTABLE));
    }
}

/// Like [`immutable`], for a struct that the error renders as its internal Go type.
pub(crate) fn immutable_struct(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value, shape: &Struct) {
    if new != old {
        errors.push(rendered_error(ErrorKind::Invalid, path, &shape.render(new), IMMUTABLE));
    }
}

/// Returns an error that includes an already rendered value verbatim, because a [`Value`] would sort the fields of a Go
/// struct by name.
pub(crate) fn rendered_error(kind: ErrorKind, path: &Path, value: &str, detail: &str) -> FieldError {
    let message = if detail.is_empty() { value.to_owned() } else { format!("{value}: {detail}") };
    FieldError::new(kind, path, None, message)
}

/// Validates a label key.
pub(crate) fn label_name(errors: &mut ErrorList, path: &Path, value: &str) {
    invalid(errors, path, value, names::is_qualified_name(value));
}

/// Validates an RFC 1123 label.
pub(crate) fn dns_label(errors: &mut ErrorList, path: &Path, value: &str) {
    invalid(errors, path, value, names::is_dns1123_label(value));
}

/// Validates an RFC 1123 subdomain.
pub(crate) fn dns_subdomain(errors: &mut ErrorList, path: &Path, value: &str) {
    invalid(errors, path, value, names::is_dns1123_subdomain(value));
}

/// Validates a port number.
pub(crate) fn port_number(errors: &mut ErrorList, path: &Path, value: i64) {
    invalid(errors, path, value, names::is_valid_port_number(value));
}

/// Validates a port number or name. A missing port counts as 0.
pub(crate) fn port_number_or_name(errors: &mut ErrorList, path: &Path, value: &Value) {
    match value.as_str() {
        Some(name) => invalid(errors, path, name, names::is_valid_port_name(name)),
        None => port_number(errors, path, value.as_i64().unwrap_or_default()),
    }
}
