//! Converts a YAML document to JSON as kubectl does.
//!
//! kubectl reads YAML 1.1, in which `yes` is a boolean, `0644` is octal and `<<` merges mappings. The parser implements
//! YAML 1.2 and reports those as strings.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde_json::{Map, Value};

const MERGE_KEY: &str = "<<";
/// How much aliases may add to a document, in bytes.
const EXPANSION_BYTES_MAX: usize = 6 << 20;
/// How many times larger a document without aliases may be as JSON.
const JSON_GROWTH_MAX: usize = 3;

/// The reading of unquoted scalars that are strings in YAML 1.2 but not in YAML 1.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scalars {
    /// As booleans and numbers.
    Yaml11,
    /// As strings, except for the file modes of volumes.
    Strings,
}

/// Returns null for a document without content.
pub fn to_json(document: &str, scalars: Scalars) -> Result<Value, yaml::Error> {
    yaml::check_aliases(document, document.len() * JSON_GROWTH_MAX + EXPANSION_BYTES_MAX)?;
    let node = Node { document, scalars, is_in_volume: false };
    node.deserialize(yaml::Deserializer::from_str(document))
}

/// Converts one node.
#[derive(Clone, Copy)]
struct Node<'a> {
    document: &'a str,
    scalars: Scalars,
    is_in_volume: bool,
}

impl Node<'_> {
    /// Returns the converter for the value of `key`.
    fn child(self, key: &str) -> Self {
        match key {
            "volumes" => Self { is_in_volume: true, ..self },
            // A volume's attributes and options are maps of strings.
            "volumeAttributes" | "options" => Self { is_in_volume: false, ..self },
            "mode" | "defaultMode" if self.is_in_volume => Self { scalars: Scalars::Yaml11, ..self },
            _ => self,
        }
    }

    /// Whether `scalar`, a slice of the document, has neither quotes nor a string tag. Serde does not pass the style on.
    fn is_plain(self, scalar: &str) -> bool {
        let offset = scalar.as_ptr().addr().checked_sub(self.document.as_ptr().addr());
        let before = offset.and_then(|offset| self.document.get(..offset));
        before.is_some_and(|before| !before.ends_with(['"', '\'']) && !before.trim_end().ends_with("!!str"))
    }
}

/// Resolves the booleans and integers that only YAML 1.1 has.
fn resolve(plain: &str) -> Option<Value> {
    if let Some(boolean) = yaml::yaml_1_1_bool(plain) {
        return Some(boolean.into());
    }

    let digits = plain.strip_prefix(['+', '-']).unwrap_or(plain);
    if !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let number = plain.replace('_', "");
    let octal = digits.starts_with('0').then(|| i64::from_str_radix(&number, 8).ok()).flatten();
    octal.or_else(|| number.parse().ok()).map(Value::from)
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any valid JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        // Go writes `2.0` as `2`, so it is valid for an integer field.
        Ok(value.to_string().parse::<i64>().map_or_else(|_| value.into(), Value::from))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Value, E> {
        let is_resolved = self.scalars == Scalars::Yaml11 && self.is_plain(text);
        Ok(is_resolved.then(|| resolve(text)).flatten().unwrap_or_else(|| text.into()))
    }

    /// A node with a local tag, such as `!Ref`. kubectl ignores the tag.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Value, A::Error> {
        let (_tag, node) = tagged.variant::<String>()?;
        node.newtype_variant_seed(Self { scalars: Scalars::Strings, ..self })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(self)? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut mapping: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        let mut merged = Vec::new();
        while let Some(key) = mapping.next_key::<String>()? {
            match mapping.next_value_seed(self.child(&key))? {
                Value::Object(source) if key == MERGE_KEY => merged.push(Value::Object(source)),
                Value::Array(sources) if key == MERGE_KEY && sources.iter().all(Value::is_object) => {
                    merged.extend(sources);
                }
                value => {
                    fields.insert(key, value);
                }
            }
        }

        for (key, value) in merged.iter().filter_map(Value::as_object).flatten() {
            fields.entry(key).or_insert_with(|| value.clone());
        }
        Ok(fields.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unquoted_scalars_are_resolved_as_in_yaml_1_1() {
        let plain = "[yes, Off, &a n, *a, 0644, -010, 09, 1_000, 2.0, 0x1f, yEs, 1.2.3, 10Mi, _1]";
        let expected = json!([true, false, false, false, 420, -8, 9, 1000, 2, 31, "yEs", "1.2.3", "10Mi", "_1"]);
        assert_eq!(to_json(plain, Scalars::Yaml11).unwrap(), expected);

        let quoted = "- 'yes'\n- \"yes\"\n- !!str yes\n- !local yes\n- |-\n  yes\n- \"\\x79es\"";
        assert_eq!(to_json(quoted, Scalars::Yaml11).unwrap(), json!(vec!["yes"; 6]));
    }

    #[test]
    fn reading_as_strings_keeps_octal_file_modes() {
        let document = "{mode: 0644, on: yes, volumes: [{defaultMode: 0440, options: {mode: 0755}}]}";
        let volume = json!({"defaultMode": 0o440, "options": {"mode": "0755"}});
        let expected = json!({"mode": "0644", "on": "yes", "volumes": [volume]});
        assert_eq!(to_json(document, Scalars::Strings).unwrap(), expected);
    }

    #[test]
    fn explicit_keys_and_earlier_sources_of_a_merge_take_precedence() {
        let document = "[&a {a: 1, b: 1}, &b {b: 2, c: 2}, {a: 3, <<: [*a, *b]}]";
        assert_eq!(to_json(document, Scalars::Yaml11).unwrap()[2], json!({"a": 3, "b": 1, "c": 2}));
    }

    #[test]
    fn expansion_of_aliases_is_limited() {
        let document = format!("a: &a [{}]\nb: [{}]", "x".repeat(100_000), "*a,".repeat(90));
        let error = to_json(&document, Scalars::Yaml11).unwrap_err();
        assert!(error.to_string().contains("excessive aliasing"), "{error}");
    }
}
