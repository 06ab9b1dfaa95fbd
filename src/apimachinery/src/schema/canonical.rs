//! In-place canonicalization of objects that decode without errors, which is nearly all of them.
//!
//! The result equals that of [`decode`](super::decode), but nothing is allocated for a field that is already canonical.
//! Reporting is left to the decoder, which needs paths and source order for Go's messages.

use serde_json::{Map, Value};

use super::{
    Kind, Schema, Struct,
    decode::{Form, absent_value, as_integer, canonical_base64, is_serialized_as_is, is_written_when_absent, zero},
    time,
};
use crate::quantity::Quantity;

/// Converts `value` to `form`. Returns `false` if it needs the decoder: it has an unknown field, a value of the wrong
/// type or format, or a union type. `value` is then partly converted, and still decodes to the same result.
#[must_use]
pub fn try_canonicalize(schema: &Schema, value: &mut Value, form: Form) -> bool {
    if value.is_null() {
        *value = zero(schema);
        return true;
    }

    match (&schema.kind, &mut *value) {
        (Kind::Any, _)
        | (Kind::Bool, Value::Bool(_))
        | (Kind::Float, Value::Number(_))
        | (Kind::String | Kind::IntOrString, Value::String(_)) => true,
        (Kind::Int(bits), Value::Number(number)) => as_integer(number, *bits).is_some(),
        (Kind::IntOrString, Value::Number(number)) => as_integer(number, 32).is_some(),
        (Kind::Bytes, Value::String(text)) => canonical_base64(text).map(|canonical| *text = canonical).is_ok(),
        (Kind::Time, Value::String(text)) => {
            time::is_canonical(text) || time::seconds(text).map(|canonical| *text = canonical).is_ok()
        }
        (Kind::MicroTime, Value::String(text)) => time::micros(text).map(|canonical| *text = canonical).is_ok(),
        (Kind::Quantity, value) => Quantity::from_json(value).map(|parsed| *value = parsed.to_string().into()).is_ok(),
        (Kind::List(item), Value::Array(items)) => items.iter_mut().all(|value| try_canonicalize(item, value, form)),
        (Kind::Map(entry), Value::Object(map)) => map.values_mut().all(|value| try_canonicalize(entry, value, form)),
        (Kind::Struct(structure), Value::Object(fields)) => canonicalize_struct(structure, fields, form),
        _ => false,
    }
}

fn canonicalize_struct(structure: &Struct, fields: &mut Map<String, Value>, form: Form) -> bool {
    let mut omitted = Vec::new();
    for (name, value) in fields.iter_mut() {
        let Some(field) = structure.field(name) else { return false };
        if !value.is_null() {
            if !try_canonicalize(&field.schema, value, form) {
                return false;
            }
            if is_serialized_as_is(field, value, form) {
                continue;
            }
        }
        match absent_value(field) {
            Some(absent) => *value = absent,
            None => omitted.push(&*field.name),
        }
    }

    for name in omitted {
        fields.remove(name);
    }
    for field in &structure.fields {
        if is_written_when_absent(field) && !fields.contains_key(&*field.name) {
            fields.extend(absent_value(field).map(|absent| (field.name.to_string(), absent)));
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use proptest::{
        prelude::Rng,
        test_runner::{RngAlgorithm, TestRng},
    };
    use serde_json::json;

    use super::*;
    use crate::{
        kinds::Registry,
        schema::{builtin, decode},
    };

    struct Generator {
        rng: TestRng,
        /// Whether to generate values that the decoder reports.
        has_faults: bool,
    }

    impl Generator {
        fn below(&mut self, bound: usize) -> usize {
            self.rng.next_u32() as usize % bound
        }

        fn value(&mut self, schema: &Schema, depth: usize) -> Value {
            let choices = match &schema.kind {
                _ if depth > 0 && self.below(12) == 0 => json!([null]),
                _ if self.has_faults && self.below(40) == 0 => json!([{"unknown": 1}, [1], "?", 1.5, i64::MAX, true]),
                Kind::Bool => json!([true, false]),
                Kind::Int(_) | Kind::Float => json!([0, -1, 7]),
                Kind::String => json!(["", "x"]),
                Kind::Bytes => json!(["", "YQ==", "YR==", "YW\nJj"]),
                Kind::Quantity => json!([0, 1.5, "1000m", "1Gi"]),
                Kind::IntOrString => json!([0, 80, "", "50%"]),
                Kind::Time => json!(["2026-01-02T03:04:05Z", "2026-01-02T03:04:05.5Z", "2026-01-02T03:04:05+01:00"]),
                Kind::MicroTime => json!(["2026-01-02T03:04:05.000006Z", "2026-01-02T03:04:05.000006-01:00"]),
                Kind::Any => json!([{}, [], "", 0, {"a": null}]),
                Kind::Union(_) => json!([null]),
                Kind::List(item) => return (0..self.below(3)).map(|_| self.value(item, depth + 1)).collect(),
                Kind::Map(entry) => {
                    return (0..self.below(3)).map(|key| (format!("k{key}"), self.value(entry, depth + 1))).collect();
                }
                Kind::Struct(structure) => {
                    let mut object = Map::new();
                    for field in &structure.fields {
                        if depth < 8 && self.below(structure.fields.len() + 2) < 4 {
                            object.insert(field.name.to_string(), self.value(&field.schema, depth + 1));
                        }
                    }
                    return object.into();
                }
            };
            let choices = choices.as_array().unwrap();
            choices[self.below(choices.len())].clone()
        }
    }

    #[test]
    fn agrees_with_the_decoder_on_every_kind() {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]);
        let mut generator = Generator { rng, has_faults: false };
        let mut declined = 0;
        for info in Registry::builtin().resources() {
            let schema = builtin::of(&info.group, &info.version, &info.kind).unwrap();
            for round in 0..100 {
                generator.has_faults = round % 2 == 1;
                let form = if round % 4 < 2 { Form::Request } else { Form::Stored };
                let mut value = generator.value(&schema, 0);
                let expected = decode::decode_as(&schema, value.clone().into(), form);

                if try_canonicalize(&schema, &mut value, form) {
                    assert_eq!(Ok(decode::DecodeOutput { value, problems: Vec::new() }), expected);
                } else {
                    assert!(generator.has_faults, "declined a valid {}: {value}", info.kind);
                    assert_eq!(decode::decode_as(&schema, value.into(), form), expected);
                    declined += 1;
                }
            }
        }
        assert!(declined > 100, "{declined}");
    }
}
