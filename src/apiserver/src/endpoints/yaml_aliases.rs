//! Limits what the aliases of a YAML document expand to. The parser limits only their number, so a request of 3 MiB
//! could expand to terabytes.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Maximum size of an expanded document, roughly as JSON: twice the largest request.
const EXPANDED_BYTES_MAX: usize = 6 << 20;
/// The size of a node apart from its text.
const NODE_BYTES: usize = 3;

/// # Errors
/// Fails if the document has aliases and is too large or malformed.
pub fn check(yaml: &str) -> Result<(), serde_yaml_ng::Error> {
    if !(yaml.contains('&') && yaml.contains('*')) {
        return Ok(());
    }

    let mut size = 0;
    let result = Node(&mut size).deserialize(serde_yaml_ng::Deserializer::from_str(yaml));
    if size > EXPANDED_BYTES_MAX { Err(Error::custom("document contains excessive aliasing")) } else { result }
}

/// Adds the size of one node to the total.
struct Node<'a>(&'a mut usize);

impl Node<'_> {
    fn count<E: Error>(self, text_bytes: usize) -> Result<(), E> {
        *self.0 += NODE_BYTES + text_bytes;
        if *self.0 > EXPANDED_BYTES_MAX { Err(E::custom("too large")) } else { Ok(()) }
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any valid JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.count(0)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        self.count(0)
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        self.count(0)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        self.count(0)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        self.count(0)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        self.count(0)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.count(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Node(self.0))?.is_some() {}
        self.count(0)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(key) = entries.next_key::<String>()? {
            *self.0 += key.len();
            entries.next_value_seed(Node(self.0))?;
        }
        self.count(0)
    }
}

#[cfg(test)]
mod tests {
    use crate::endpoints::body::to_json;

    #[test]
    fn aliases_expand_up_to_the_limit() {
        let convert = |aliases: usize| {
            let yaml = format!("a: &a [{{b: {}}}, 1, 1.5, ~]\nc: [{}]", "x".repeat(100_000), "*a,".repeat(aliases));
            to_json(&yaml.into()).map(|json| json.len() / 100_000)
        };
        assert_eq!(convert(10), Ok(11));
        assert_eq!(
            convert(1000),
            Err("error converting YAML to JSON: yaml: document contains excessive aliasing".into())
        );
    }
}
