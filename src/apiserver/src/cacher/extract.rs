//! Reads a few values from encoded JSON in one pass, without building a tree of the rest.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

/// [`Value`] treats a map whose first key has this prefix as an internal encoding, and fails to decode it.
const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Returns the value at each of at most 32 JSON pointers, or `null` where there is none. Pointers only descend into
/// objects, and none may be a prefix of another.
///
/// # Errors
/// Fails for every input that does not decode as a [`Value`], so a later decode cannot fail.
pub fn extract(json: &[u8], pointers: &[&str]) -> Result<Vec<Value>, serde_json::Error> {
    let json = std::str::from_utf8(json).map_err(<serde_json::Error as de::Error>::custom)?;
    let mut values = vec![Value::Null; pointers.len()];
    let root = Path { pointers, candidates: (0..pointers.len()).map(|index| 1 << index).sum(), length: 0 };

    let mut deserializer = serde_json::Deserializer::from_str(json);
    Walk { path: root, values: &mut values }.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(values)
}

/// A position in the document.
#[derive(Clone, Copy)]
struct Path<'a> {
    pointers: &'a [&'a str],
    /// Bit set of the pointers that start with this path.
    candidates: u32,
    /// Length of this path as a JSON pointer.
    length: usize,
}

impl Path<'_> {
    fn child(self, key: &str) -> Self {
        if self.candidates == 0 {
            return self;
        }

        let continues = |index: &usize| {
            let rest = self.pointers[*index].get(self.length + 1..).and_then(|rest| rest.strip_prefix(key));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let current = (0..self.pointers.len()).filter(|index| self.candidates & (1 << index) != 0);
        let candidates = if key.contains('/') { 0 } else { current.filter(continues).map(|index| 1 << index).sum() };
        Self { candidates, length: self.length + 1 + key.len(), ..self }
    }

    /// Returns the index of the pointer that ends here.
    fn target(self) -> Option<usize> {
        let index = self.candidates.trailing_zeros() as usize;
        (self.pointers.get(index)?.len() == self.length).then_some(index)
    }
}

/// Decodes a map key into the path of its value.
struct Key<'a> {
    parent: Path<'a>,
    is_first: bool,
}

impl<'de, 'a> DeserializeSeed<'de> for Key<'a> {
    type Value = Path<'a>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Path<'a>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for Key<'a> {
    type Value = Path<'a>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a key")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Path<'a>, E> {
        if self.is_first && key.starts_with(RESERVED_KEY_PREFIX) {
            return Err(E::custom(format_args!("reserved key {key:?}")));
        }
        Ok(self.parent.child(key))
    }
}

/// Visits a value. Unlike [`de::IgnoredAny`], it has the nesting depth, escapes and numbers checked.
struct Walk<'a, 'v> {
    path: Path<'a>,
    values: &'v mut [Value],
}

impl<'de> DeserializeSeed<'de> for Walk<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Walk<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut is_first = true;
        while let Some(path) = map.next_key_seed(Key { parent: self.path, is_first })? {
            is_first = false;
            match path.target() {
                Some(index) => self.values[index] = map.next_value()?,
                None => map.next_value_seed(Walk { path, values: &mut *self.values })?,
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let path = Path { candidates: 0, ..self.path };
        while items.next_element_seed(Walk { path, values: &mut *self.values })?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_equal_those_of_the_decoded_tree() {
        let pointers = ["/a/b", "/a/bc", "/c", "/d/e", "/list/x", "/missing"];
        let object = json!({
            "": {"c": 0}, "a": {"b": {"x": [1]}, "bc": "\"quoted\"", "bcd": 1, "c": 2}, "a/b": 3, "c": -1.5, "d": true,
            "list": [{"x": 1}], "z": {"a": {"b": null}},
        });
        let expected = pointers.map(|pointer| object.pointer(pointer).cloned().unwrap_or_default());
        assert_eq!(extract(object.to_string().as_bytes(), &pointers).unwrap(), expected);
    }

    #[test]
    fn rejects_whatever_does_not_decode() {
        let deep = format!("{{\"a\":{}{}}}", "[".repeat(200), "]".repeat(200));
        let inputs: [&[u8]; 6] = [
            deep.as_bytes(),
            br#"{"a":"\ud800"}"#,
            b"{\"a\":\"\xff\"}",
            br#"{"a":1e999}"#,
            br#"{"a":{"$serde_json::private::RawValue":"x"}}"#,
            br#"{"a":1}x"#,
        ];
        for input in inputs {
            assert!(serde_json::from_slice::<Value>(input).is_err());
            assert!(extract(input, &["/b"]).is_err(), "{}", String::from_utf8_lossy(input));
        }
    }
}
