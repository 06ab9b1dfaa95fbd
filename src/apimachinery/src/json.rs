//! Lenient accessors for unstructured objects.
//!
//! A value that is missing, `null` or of the wrong type reads as the zero value of its Go type. The `*_field` functions
//! take the name of a direct child, used verbatim (so it may contain `/`, as label keys do). The `*_at` functions take a
//! JSON pointer (RFC 6901) such as `/spec/nodeName`.

use serde_json::Value;

/// Returns the string in the field `name`, or `""`.
pub fn str_field<'a>(object: &'a Value, name: &str) -> &'a str {
    object.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the array in the field `name`, or an empty slice.
pub fn array_field<'a>(object: &'a Value, name: &str) -> &'a [Value] {
    as_slice(object.get(name))
}

/// Iterates over the strings of the array in the field `name`, skipping items of other types.
pub fn strs_field<'a>(object: &'a Value, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    array_field(object, name).iter().filter_map(Value::as_str)
}

/// Returns the string at the JSON pointer `pointer`, or `""`.
pub fn str_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    resolve(object, pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the array at the JSON pointer `pointer`, or an empty slice.
pub fn array_at<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    as_slice(resolve(object, pointer))
}

/// Iterates over the strings of the array at the JSON pointer `pointer`, skipping items of other types.
pub fn strs_at<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    array_at(object, pointer).iter().filter_map(Value::as_str)
}

/// Like [`strs_at`], but returns owned strings.
pub fn string_vec_at(object: &Value, pointer: &str) -> Vec<String> {
    strs_at(object, pointer).map(str::to_owned).collect()
}

/// Returns whether `status` has the condition `kind` with the status `True`.
pub fn is_condition_true(status: &Value, kind: &str) -> bool {
    array_field(status, "conditions").iter().any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn resolve<'a>(object: &'a Value, pointer: &str) -> Option<&'a Value> {
    // A field name passed by mistake would silently resolve to nothing.
    debug_assert!(pointer.is_empty() || pointer.starts_with('/'), "{pointer:?} is not a JSON pointer");
    if pointer.contains('~') {
        return object.pointer(pointer);
    }

    // `Value::pointer` allocates twice per segment to unescape it.
    pointer.split('/').skip(1).try_fold(object, |value, segment| match value {
        Value::Array(items) => items.get(segment.parse::<usize>().ok()?),
        _ => value.get(segment),
    })
}

fn as_slice(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_names_are_verbatim_and_pointers_are_paths() {
        let object = json!({"a/b": "field", "a": {"b": "nested"}});
        assert_eq!(str_field(&object, "a/b"), "field");
        assert_eq!(str_at(&object, "/a/b"), "nested");
        assert_eq!(str_at(&object, "/a~1b"), "field");
    }

    #[test]
    fn missing_null_and_mistyped_values_read_as_empty() {
        let object = json!({"null": null, "number": 1, "mixed": ["a", 1]});
        for name in ["missing", "null", "number"] {
            assert_eq!(str_field(&object, name), "");
            assert!(array_field(&object, name).is_empty());
        }
        assert_eq!(strs_at(&object, "/mixed").collect::<Vec<_>>(), ["a"]);
    }
}
