//! Limits what the aliases of a YAML document expand to. The parser limits only their number, so a request of 3 MiB
//! could expand to terabytes.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};

/// Go's message for the same limit.
pub const EXCESSIVE_ALIASING: &str = "document contains excessive aliasing";
/// The size of a node apart from its text. It takes less in JSON, and more in memory.
const NODE_BYTES: usize = 12;

/// Checks, without expanding them, that aliases do not make the first document larger than about `max_bytes` of JSON.
///
/// # Errors
/// Fails if the document has aliases and is too large or malformed.
pub fn check_aliases(document: &str, mut max_bytes: usize) -> Result<(), crate::Error> {
    let starts_name = |rest: &str| rest.starts_with(|first: char| first.is_alphanumeric() || "-_".contains(first));
    let has_name_after = |indicator| document.split(indicator).skip(1).any(starts_name);
    if !(has_name_after('&') && has_name_after('*')) {
        return Ok(());
    }

    crate::Deserializer::from_str(document).next().map_or(Ok(()), |first| Node(&mut max_bytes).deserialize(first))
}

/// Subtracts the size of one node from the bytes that remain.
struct Node<'a>(&'a mut usize);

impl Node<'_> {
    fn count<E: Error>(self, text_bytes: usize) -> Result<(), E> {
        *self.0 = self.0.checked_sub(NODE_BYTES + text_bytes).ok_or_else(|| E::custom(EXCESSIVE_ALIASING))?;
        Ok(())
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

    fn visit_i128<E: Error>(self, _: i128) -> Result<(), E> {
        self.count(0)
    }

    fn visit_u128<E: Error>(self, _: u128) -> Result<(), E> {
        self.count(0)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        self.count(0)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.count(text.len())
    }

    /// A node with a local tag, such as `!Ref`.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        let (tag, node) = tagged.variant::<String>()?;
        node.newtype_variant_seed(Node(self.0))?;
        self.count(tag.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Node(self.0))?.is_some() {}
        self.count(0)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(key) = entries.next_key::<String>()? {
            Node(self.0).count::<A::Error>(key.len())?;
            entries.next_value_seed(Node(self.0))?;
        }
        self.count(0)
    }
}
