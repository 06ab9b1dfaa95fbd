//! Reads `registries.yaml` as Go's YAML decoder does in k3s.
//!
//! Unlike with a derived `Deserialize`, merge keys are resolved and keys may repeat. Unlike with a generic YAML value,
//! a scalar keeps its spelling, so the password `1.50` is not a number. That requires knowing where the scalars are,
//! which a [`Schema`] states.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

const MERGE_KEY: &str = "<<";

/// The expected type of a node. Null is the empty value of each.
pub enum Schema {
    String,
    Strings,
    /// A mapping with these fields.
    Struct(&'static [(&'static str, Schema)]),
    /// A mapping with arbitrary keys.
    Map(&'static Schema),
}

pub enum Node {
    String(String),
    Strings(Vec<String>),
    /// The entries in file order, including repeated keys. Later ones take precedence.
    Mapping(Vec<(String, Node)>),
    /// The value of a field that the schema lacks.
    Unknown,
}

/// Parses the first document. Also returns whether another one with content follows.
pub fn parse(text: &str, schema: &Schema) -> Result<(Node, bool), yaml::Error> {
    let mut documents = yaml::deserializer(text)?;
    let first = documents.next().map_or(Ok(Node::Mapping(Vec::new())), |first| schema.deserialize(first))?;
    let has_more = documents.any(|document| !matches!(Option::<IgnoredAny>::deserialize(document), Ok(None)));
    Ok((first, has_more))
}

/// Parses a boolean of YAML 1.1.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" | "" => Some(false),
        _ => None,
    }
}

impl Node {
    pub fn entries(&self) -> &[(String, Node)] {
        if let Self::Mapping(entries) = self { entries } else { &[] }
    }

    /// Iterates over the entries of every mapping that is the value of `field`.
    pub fn section<'a>(&'a self, field: &'a str) -> impl Iterator<Item = &'a (String, Node)> {
        self.entries().iter().filter(move |(key, _)| key == field).flat_map(|(_, section)| section.entries())
    }

    /// Returns the last string at `section.field`, which is empty if there is none.
    pub fn string<'a>(&'a self, section: &'a str, field: &str) -> &'a str {
        self.section(section).filter(|(key, _)| key == field).last().map_or("", |(_, value)| value.as_str())
    }

    /// Returns the last list at `field`.
    pub fn strings(&self, field: &str) -> &[String] {
        match self.entries().iter().rfind(|(key, _)| key == field) {
            Some((_, Self::Strings(items))) => items,
            _ => &[],
        }
    }

    pub fn as_str(&self) -> &str {
        if let Self::String(text) = self { text } else { "" }
    }

    /// Returns the dotted paths of the fields that the schema lacks.
    pub fn unknown_fields(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for (key, value) in self.entries() {
            match value {
                // In `{password:secret}`, which lacks a space, the key includes the value.
                Self::Unknown => paths.extend(key.split([':', '=', ' ']).next().map(str::to_owned)),
                _ => paths.extend(value.unknown_fields().into_iter().map(|path| format!("{key}.{path}"))),
            }
        }
        paths
    }
}

impl<'de> DeserializeSeed<'de> for &Schema {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        match self {
            Schema::String => Ok(Node::String(Option::<String>::deserialize(deserializer)?.unwrap_or_default())),
            Schema::Strings => {
                let items = Option::<Vec<Option<String>>>::deserialize(deserializer)?;
                Ok(Node::Strings(items.into_iter().flatten().flatten().collect()))
            }
            _ => Entries { schema: self, is_merge: false }.deserialize(deserializer).map(Node::Mapping),
        }
    }
}

/// Reads the entries of a mapping.
#[derive(Clone, Copy)]
struct Entries<'a> {
    schema: &'a Schema,
    /// Whether this is the value of a merge key, which may be a sequence of mappings.
    is_merge: bool,
}

impl<'de> DeserializeSeed<'de> for Entries<'_> {
    type Value = Vec<(String, Node)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Entries<'_> {
    type Value = Vec<(String, Node)>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a mapping")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        if !self.is_merge {
            return Err(serde::de::Error::invalid_type(serde::de::Unexpected::Seq, &self));
        }

        let mut merged = Vec::new();
        while let Some(entries) = items.next_element_seed(Self { is_merge: false, ..self })? {
            merged.push(entries);
        }
        // Earlier mappings of a merge take precedence.
        Ok(merged.into_iter().rev().flatten().collect())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            if key == MERGE_KEY {
                entries.extend(map.next_value_seed(Self { is_merge: true, ..self })?);
                continue;
            }

            let schema = match self.schema {
                Schema::Struct(fields) => fields.iter().find(|(name, _)| *name == key).map(|(_, schema)| schema),
                Schema::Map(values) => Some(*values),
                Schema::String | Schema::Strings => None,
            };
            let value = match schema {
                Some(schema) => map.next_value_seed(schema)?,
                None => map.next_value().map(|IgnoredAny| Node::Unknown)?,
            };
            entries.push((key, value));
        }
        Ok(entries)
    }
}
