//! The messages of the built-in kinds, from `data/protobuf.tsv`.

use std::{collections::HashMap, sync::OnceLock};

const TABLE: &str = include_str!("../../../data/protobuf.tsv");

/// The type of the schemas in a CRD.
pub const JSON_SCHEMA: Type = Type::Message("apiextensions/v1.JSONSchemaProps");

/// A field's type, including the Kubernetes types with a custom JSON form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    Text,
    Bytes,
    Bool,
    Signed,
    Double,
    Message(&'static str),
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    Raw,
    StringList,
    SchemaOrBool,
    SchemaOrSchemas,
    SchemaOrStrings,
}

/// Whether a field is singular, repeated or a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cardinality {
    Single,
    List,
    Map,
}

#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub number: u64,
    /// JSON name; empty for an inlined message.
    pub name: &'static str,
    pub cardinality: Cardinality,
    pub kind: Type,
}

type Messages = HashMap<&'static str, Vec<Field>>;

fn messages() -> &'static Messages {
    static MESSAGES: OnceLock<Messages> = OnceLock::new();
    MESSAGES.get_or_init(|| {
        let mut messages = Messages::new();
        let mut current = "";
        for line in TABLE.lines().filter(|line| !line.starts_with('#')) {
            let Some(field) = line.strip_prefix('\t') else {
                current = line;
                messages.insert(current, Vec::new());
                continue;
            };
            let mut parts = field.split('\t');
            let (Some(Ok(number)), Some(name), Some(code)) = (parts.next().map(str::parse), parts.next(), parts.next())
            else {
                continue;
            };

            let (cardinality, code) = match code.as_bytes().first() {
                Some(b'*') => (Cardinality::List, &code[1..]),
                Some(b'{') => (Cardinality::Map, &code[1..]),
                _ => (Cardinality::Single, code),
            };

            let kind = match code {
                "s" => Type::Text,
                "y" => Type::Bytes,
                "b" => Type::Bool,
                "i" => Type::Signed,
                "d" => Type::Double,
                "!T" => Type::Time,
                "!U" => Type::MicroTime,
                "!Q" => Type::Quantity,
                "!I" => Type::IntOrString,
                "!R" => Type::Raw,
                "!L" => Type::StringList,
                "!B" => Type::SchemaOrBool,
                "!A" => Type::SchemaOrSchemas,
                "!S" => Type::SchemaOrStrings,
                other => Type::Message(other.trim_start_matches('&')),
            };
            messages.entry(current).or_default().push(Field { number, name, cardinality, kind });
        }

        messages
    })
}

/// Returns the fields of a message. One that is not in the table has none.
pub fn fields(message: &str) -> &'static [Field] {
    messages().get(message).map_or(&[], Vec::as_slice)
}

/// Returns whether a built-in kind has a protobuf encoding.
pub fn has_message(api_version: &str, kind: &str) -> bool {
    message_name(api_version, kind).is_some()
}

/// Returns the name of the message for a kind. Those of `meta/v1`, such as `Status`, belong to every group.
pub fn message_name(api_version: &str, kind: &str) -> Option<&'static str> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("core", api_version));
    let find = |name: String| messages().get_key_value(name.as_str()).map(|(name, _)| *name);
    find(format!("{}/{version}.{kind}", group.split('.').next().unwrap_or_default()))
        .or_else(|| find(format!("meta/v1.{kind}")))
}
