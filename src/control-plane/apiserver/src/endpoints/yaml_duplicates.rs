//! Finds duplicate keys in YAML, and reports them like Go's strict decoder.
//!
//! The YAML parser reveals positions only through its errors. To locate a scalar, the visitor therefore rejects it and
//! discards the error after reading its line.

use std::{collections::HashSet, fmt};

use apimachinery::gotext;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Maximum number of duplicates reported for one document.
const DUPLICATES_MAX: usize = 100;

/// Returns a message such as `line 7: key "a" already set in map` for each duplicate key of a valid document.
pub fn find(yaml: &[u8]) -> Vec<String> {
    let mut scan = Scan::default();
    // Syntax errors are reported by the conversion to JSON.
    if let Ok(text) = std::str::from_utf8(yaml)
        && let Ok(document) = yaml::deserializer(text)
    {
        let _ = Node { scan: &mut scan, siblings: None }.deserialize(document);
    }
    scan.messages
}

/// Joins the messages of [`find`] into Go's error.
pub fn error(messages: &[String]) -> String {
    format!("yaml: unmarshal errors:\n  {}", messages.join("\n  "))
}

#[derive(Default)]
struct Scan {
    messages: Vec<String>,
    /// The duplicate keys whose values are being read, outermost first.
    open: Vec<Duplicate>,
    /// Whether the visitor has just rejected a scalar to get its line.
    is_locating: bool,
}

struct Duplicate {
    /// The key in Go syntax.
    key: String,
    key_line: Option<u64>,
    /// The line of the value's first scalar, which Go reports.
    value_line: Option<u64>,
}

/// Visits one YAML node.
struct Node<'a> {
    scan: &'a mut Scan,
    /// The earlier keys of the mapping, if this node is a key.
    siblings: Option<&'a mut HashSet<String>>,
}

impl Node<'_> {
    fn scalar<E: Error>(self, text: impl FnOnce() -> String) -> Result<(), E> {
        let scan = self.scan;
        if let Some(siblings) = self.siblings
            && let Some(key) = siblings.replace(text())
            && scan.messages.len() + scan.open.len() < DUPLICATES_MAX
        {
            scan.open.push(Duplicate { key, key_line: None, value_line: None });
        }

        scan.is_locating = scan.open.last().is_some_and(|duplicate| duplicate.value_line.is_none());
        if scan.is_locating { Err(E::custom("scalar")) } else { Ok(()) }
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let Self { scan, siblings } = self;
        let Err(error) = deserializer.deserialize_any(Node { scan: &mut *scan, siblings }) else { return Ok(()) };
        if !std::mem::take(&mut scan.is_locating) {
            return Err(error);
        }

        let text = error.to_string();
        let line = text.rsplit_once(" at line ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        for duplicate in &mut scan.open {
            let unset = if duplicate.key_line.is_none() { &mut duplicate.key_line } else { &mut duplicate.value_line };
            unset.get_or_insert(line.unwrap_or(1));
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a YAML node")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(|| "<nil>".to_owned())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(|| value.to_string())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(|| value.to_string())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(|| value.to_string())
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<(), E> {
        self.scalar(|| value.to_string())
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<(), E> {
        self.scalar(|| value.to_string())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(|| gotext::float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.scalar(|| gotext::quote(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Node { scan: &mut *self.scan, siblings: None })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let scan = self.scan;
        let mut keys = HashSet::new();
        let enclosing = scan.open.len();
        while entries.next_key_seed(Node { scan: &mut *scan, siblings: Some(&mut keys) })?.is_some() {
            entries.next_value_seed(Node { scan: &mut *scan, siblings: None })?;
            for Duplicate { key, key_line, value_line } in scan.open.drain(enclosing..) {
                let line = value_line.or(key_line).unwrap_or(1);
                scan.messages.push(format!("line {line}: key {key} already set in map"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_have_the_lines_and_order_that_go_reports() {
        for (yaml, expected) in [
            ("a: {b: 1}\nc: [{b: 1}, {b: 2}]\n", &[][..]),
            ("a: 1\na: 2\nb: x\n'b':\n  y\n1: x\n1: z\n", &[(2, "\"a\""), (5, "\"b\""), (7, "1")]),
            ("{\"d\": {},\n\"d\":\n{\"a\": 1, \"a\": 2}}", &[(3, "\"a\""), (3, "\"d\"")]),
            ("l:\n- a: []\n  a: []\n  b: 1\nl:\n- x\n", &[(3, "\"a\""), (6, "\"l\"")]),
        ] {
            let expected = expected.iter().map(|(line, key)| format!("line {line}: key {key} already set in map"));
            assert_eq!(find(yaml.as_bytes()), expected.collect::<Vec<_>>(), "{yaml}");
        }
    }

    #[test]
    fn reported_duplicates_are_limited() {
        assert_eq!(find("a: 1\n".repeat(1000).as_bytes()).len(), DUPLICATES_MAX);
    }
}
