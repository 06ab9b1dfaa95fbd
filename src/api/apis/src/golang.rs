//! Renders JSON values as kube-apiserver's internal Go types, which validation errors quote.
//!
//! An internal type differs from the wire format in field names and order, and it does not omit empty fields. A
//! [`Struct`] describes that mapping for one type.

use std::fmt::Write as _;

use apimachinery::{gotext, quantity::Quantity};
use serde_json::Value;

use crate::json;

/// The fields of a Go struct in declaration order, as (Go name, JSON name, type).
pub(crate) struct Struct(pub(crate) &'static [(&'static str, &'static str, Shape)]);

/// The Go type of a field, which determines how it and its zero value are rendered.
pub(crate) enum Shape {
    /// A string; `""` if absent.
    Str,
    /// An integer; `0` if absent.
    Int,
    /// A boolean; `false` if absent.
    Bool,
    /// Rendered as on the wire, and `null` if absent: pointers to scalars, and lists and maps of strings.
    Any,
    /// A quantity; `"0"` if absent.
    Quantity,
    /// A pointer to a quantity; `null` if absent.
    QuantityPointer,
    /// A `ResourceList`; `null` if absent.
    Quantities,
    /// A nested struct.
    Struct(&'static Struct),
    /// A pointer to a struct; `null` if absent.
    Pointer(&'static Struct),
    /// A slice of structs; `null` if absent.
    List(&'static Struct),
    /// The inner type with `omitempty`.
    Omit(&'static Shape),
    /// An embedded struct, whose fields are flattened into the parent.
    Inline(&'static Struct),
    /// A constant, for a field that the wire format lacks.
    Fixed(&'static str),
}

impl Struct {
    /// Renders `value` as `json.Marshal` renders the Go struct.
    pub(crate) fn render(&self, value: &Value) -> String {
        let mut out = String::new();
        self.write(&mut out, value);
        out
    }

    /// Renders a pointer to the struct, which is `null` if `value` is.
    pub(crate) fn render_pointer(&self, value: &Value) -> String {
        if value.is_null() { "null".into() } else { self.render(value) }
    }

    fn write(&self, out: &mut String, value: &Value) {
        out.push('{');
        self.write_fields(out, value, &mut true);
        out.push('}');
    }

    fn write_fields(&self, out: &mut String, value: &Value, first: &mut bool) {
        for (name, wire, shape) in self.0 {
            let (field, shape) = match shape {
                Shape::Inline(inner) => {
                    inner.write_fields(out, value, first);
                    continue;
                }
                Shape::Omit(inner) => match json::non_null(value, wire) {
                    Some(field) if !is_empty(field) => (field, *inner),
                    _ => continue,
                },
                Shape::Fixed(_) => (&Value::Null, shape),
                shape => (json::field(value, wire), shape),
            };

            if !std::mem::take(first) {
                out.push(',');
            }

            let _ = write!(out, "\"{name}\":");
            shape.write(out, field);
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

fn quantity(value: &Value) -> String {
    let text = Quantity::from_json(value).map_or_else(|_| gotext::plain(value), |quantity| quantity.to_string());
    gotext::quote(&text)
}

impl Shape {
    fn write(&self, out: &mut String, value: &Value) {
        match self {
            Self::Str => out.push_str(&gotext::json(&Value::from(value.as_str().unwrap_or_default()))),
            Self::Int => {
                let _ = write!(out, "{}", value.as_i64().unwrap_or_default());
            }
            Self::Bool => {
                let _ = write!(out, "{}", value.as_bool().unwrap_or_default());
            }
            Self::Any => out.push_str(&gotext::json(value)),
            Self::Quantity => out.push_str(&quantity(value)),
            Self::QuantityPointer if value.is_null() => out.push_str("null"),
            Self::QuantityPointer => out.push_str(&quantity(value)),
            Self::Quantities => write_map(out, value, |out, value| out.push_str(&quantity(value))),
            Self::Struct(inner) | Self::Inline(inner) => inner.write(out, value),
            Self::Pointer(inner) => out.push_str(&inner.render_pointer(value)),
            Self::List(inner) => match value.as_array() {
                None => out.push_str("null"),
                Some(items) => {
                    out.push('[');
                    for (index, item) in items.iter().enumerate() {
                        if index > 0 {
                            out.push(',');
                        }
                        inner.write(out, item);
                    }
                    out.push(']');
                }
            },
            Self::Omit(inner) => inner.write(out, value),
            Self::Fixed(text) => out.push_str(text),
        }
    }
}

fn write_map(out: &mut String, value: &Value, write: impl Fn(&mut String, &Value)) {
    let Some(fields) = value.as_object() else {
        out.push_str("null");
        return;
    };
    out.push('{');
    for (index, (key, value)) in fields.iter().enumerate() {
        let comma = if index > 0 { "," } else { "" };
        let _ = write!(out, "{comma}{}:", gotext::json(&Value::from(key.as_str())));
        write(out, value);
    }
    out.push('}');
}

/// `metav1.LabelSelector`, which differs from its JSON only in field order.
pub(crate) static LABEL_SELECTOR: Struct = Struct(&[
    ("matchLabels", "matchLabels", Shape::Omit(&Shape::Any)),
    ("matchExpressions", "matchExpressions", Shape::Omit(&Shape::List(&LABEL_SELECTOR_REQUIREMENT))),
]);

static LABEL_SELECTOR_REQUIREMENT: Struct = Struct(&[
    ("key", "key", Shape::Str),
    ("operator", "operator", Shape::Str),
    ("values", "values", Shape::Omit(&Shape::Any)),
]);

/// `ObjectMeta`, as a template has it.
pub(crate) static METADATA: Struct = Struct(&[
    ("name", "name", Shape::Omit(&Shape::Any)),
    ("generateName", "generateName", Shape::Omit(&Shape::Any)),
    ("namespace", "namespace", Shape::Omit(&Shape::Any)),
    ("selfLink", "selfLink", Shape::Omit(&Shape::Any)),
    ("uid", "uid", Shape::Omit(&Shape::Any)),
    ("resourceVersion", "resourceVersion", Shape::Omit(&Shape::Any)),
    ("generation", "generation", Shape::Omit(&Shape::Any)),
    ("creationTimestamp", "creationTimestamp", Shape::Omit(&Shape::Any)),
    ("deletionTimestamp", "deletionTimestamp", Shape::Omit(&Shape::Any)),
    ("labels", "labels", Shape::Omit(&Shape::Any)),
    ("annotations", "annotations", Shape::Omit(&Shape::Any)),
    ("ownerReferences", "ownerReferences", Shape::Omit(&Shape::List(&OWNER))),
    ("finalizers", "finalizers", Shape::Omit(&Shape::Any)),
]);
static OWNER: Struct = Struct(&[
    ("apiVersion", "apiVersion", Shape::Str),
    ("kind", "kind", Shape::Str),
    ("name", "name", Shape::Str),
    ("uid", "uid", Shape::Str),
    ("controller", "controller", Shape::Omit(&Shape::Any)),
    ("blockOwnerDeletion", "blockOwnerDeletion", Shape::Omit(&Shape::Any)),
]);

/// Renders a template, in which Go embeds the metadata fields. `spec` is already rendered.
pub(crate) fn render_template(metadata: &Value, spec: &str) -> String {
    let metadata = METADATA.render(metadata);
    let unclosed = metadata.strip_suffix('}').unwrap_or(&metadata);
    let comma = if unclosed.len() > 1 { "," } else { "" };
    format!("{unclosed}{comma}\"Spec\":{spec}}}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn struct_renders_all_fields_with_go_names_in_go_order() {
        static INNER: Struct = Struct(&[("B", "b", Shape::Int), ("A", "a", Shape::Str)]);
        static OUTER: Struct = Struct(&[
            ("Z", "z", Shape::List(&INNER)),
            ("Y", "y", Shape::Pointer(&INNER)),
            ("X", "x", Shape::Struct(&INNER)),
            ("Q", "q", Shape::Quantity),
            ("W", "w", Shape::Bool),
            ("V", "v", Shape::Any),
        ]);

        assert_eq!(
            OUTER.render(&json!({"z": [{"a": "<"}], "v": ["t"], "q": "1.0Gi"})),
            r#"{"Z":[{"B":0,"A":"\u003c"}],"Y":null,"X":{"B":0,"A":""},"Q":"1Gi","W":false,"V":["t"]}"#
        );
        assert_eq!(OUTER.render_pointer(&Value::Null), "null");
    }
}
