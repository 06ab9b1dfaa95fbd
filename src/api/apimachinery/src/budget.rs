//! Limits on what one API request may contain and produce.
//!
//! The cost of an object follows the number of its JSON values more than its bytes: `{},` takes 3 bytes in a request,
//! and hundreds once it has been decoded and defaulted.

use std::borrow::Cow;

use serde_json::Value;

/// Maximum size of a request body in bytes.
pub const BODY_BYTES_MAX: usize = 3 << 20;
/// Maximum number of values in an object.
pub const OBJECT_VALUES_MAX: usize = 100_000;
/// Maximum number of values in a request body. It leaves room for the status of the largest object.
pub const BODY_VALUES_MAX: usize = 120_000;
/// Maximum number of errors, and of warnings, in a response.
pub const MESSAGES_MAX: usize = 100;

/// Returns the maximum number of items in all lists of an object of a built-in kind together.
///
/// Controllers decode each item into a struct of up to 3 KiB. In a Pod or an Ingress, each may also become a watch, a mount, a
/// container or a certificate.
pub fn items_max(kind: &str) -> usize {
    match kind {
        "Pod"
        | "ReplicationController"
        | "ReplicaSet"
        | "Deployment"
        | "StatefulSet"
        | "DaemonSet"
        | "Job"
        | "CronJob"
        | "Ingress" => 4_000,
        _ => 20_000,
    }
}

/// The size of a JSON value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// Number of scalars, arrays and objects.
    pub values: usize,
    /// Number of those that are items of arrays.
    pub items: usize,
    /// Total length of the keys and strings.
    pub text_bytes: usize,
}

impl Size {
    /// Measures `value`.
    pub fn of(value: &Value) -> Self {
        let mut size = Self::default();
        size.add(value);
        size
    }

    /// Adds the size of `value`.
    pub fn add(&mut self, value: &Value) {
        self.values += 1;
        match value {
            Value::String(text) => self.text_bytes += text.len(),
            Value::Array(items) => {
                self.items += items.len();
                items.iter().for_each(|item| self.add(item));
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    self.text_bytes += name.len();
                    self.add(field);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Returns whether an object may have this size.
    pub fn fits_object(self) -> bool {
        self.values <= OBJECT_VALUES_MAX && self.text_bytes <= BODY_BYTES_MAX
    }
}

/// Counts the values of a JSON document without decoding it.
pub fn count_values(json: &[u8]) -> usize {
    let mut values = 1;
    let mut previous = b' ';
    let mut bytes = json.iter().copied().filter(|byte| !byte.is_ascii_whitespace());
    while let Some(byte) = bytes.next() {
        match byte {
            b',' | b'[' | b'{' => values += 1,
            b']' | b'}' if matches!(previous, b'[' | b'{') => values -= 1,
            b'"' => skip_string(&mut bytes),
            _ => {}
        }
        previous = byte;
    }
    values
}

fn skip_string(bytes: &mut impl Iterator<Item = u8>) {
    while bytes.find(|byte| matches!(byte, b'"' | b'\\')) == Some(b'\\') {
        bytes.next();
    }
}

/// Replaces the middle of a text that is longer than `max_bytes` with `...`.
pub fn abbreviate(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }

    let start = &text[..text.floor_char_boundary(max_bytes / 2)];
    let end = &text[text.ceil_char_boundary(text.len() - max_bytes / 2)..];
    format!("{start}...{end}").into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn json() -> impl Strategy<Value = Value> {
        let text = r#"[a ,\[\]{}"\\é]{0,6}"#;
        let scalar = prop_oneof![Just(Value::Null), any::<i32>().prop_map(Value::from), text.prop_map(Value::from)];
        scalar.prop_recursive(4, 40, 5, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::vec((text, inner), 0..5).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn encoded_and_decoded_values_count_the_same(value in json()) {
            let expected = Size::of(&value).values;
            prop_assert_eq!(count_values(value.to_string().as_bytes()), expected);
            prop_assert_eq!(count_values(format!("{value:#}").as_bytes()), expected);
        }
    }

    #[test]
    fn long_text_keeps_its_start_and_end() {
        assert_eq!(abbreviate("abcdef", 6), "abcdef");
        assert_eq!(abbreviate("abcdefg", 6), "abc...efg");
        assert_eq!(abbreviate("ééééé", 6), "é...é");
    }
}
