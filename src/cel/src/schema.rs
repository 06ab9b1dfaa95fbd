//! Derives CEL types and size bounds from CRD schemas.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use apimachinery::json::str_field;
use serde_json::Value as Json;

use crate::{
    types::{Struct, Type},
    value::ListKind,
};

/// Maximum request size in bytes, which bounds values that have no limit in the schema.
const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// Maximum length of `metadata.name`.
const NAME_LENGTH_MAX: u64 = 253;
const RESERVED: &[&str] = &[
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The CEL type and size bounds of a schema node (upstream's `DeclType`).
#[derive(Debug, Clone)]
pub struct Decl {
    /// The CEL type.
    pub ty: Type,
    /// Maximum number of characters, elements or entries. As upstream, it is 0 for an object.
    pub max: u64,
    /// Minimum size of the serialized value, in bytes.
    min_bytes: u64,
    pub(crate) is_date: bool,
    pub(crate) shape: Shape,
}

#[derive(Debug, Clone)]
pub(crate) enum Shape {
    Scalar,
    List(Arc<Decl>, ListKind),
    Map(Arc<Decl>),
    /// Fields, by their escaped CEL names.
    Object(BTreeMap<String, DeclField>),
}

#[derive(Debug, Clone)]
pub(crate) struct DeclField {
    /// The unescaped JSON name.
    pub(crate) name: String,
    pub(crate) decl: Arc<Decl>,
}

fn flag(schema: &Json, name: &str) -> bool {
    schema.get(name).and_then(Json::as_bool).unwrap_or_default()
}

fn limit(schema: &Json, name: &str) -> Option<u64> {
    schema.get(name).and_then(Json::as_i64).map(|limit| u64::try_from(limit).unwrap_or(0))
}

/// Escapes a property name for use as a CEL field name.
pub fn escape(name: &str) -> String {
    if RESERVED.contains(&name) {
        return format!("__{name}__");
    }
    name.replace("__", "__underscores__").replace('.', "__dot__").replace('-', "__dash__").replace('/', "__slash__")
}

/// Like [`escape`], but returns `None` for a name that CEL cannot access.
fn try_escape(name: &str) -> Option<String> {
    let has_valid_start = name.starts_with(|c: char| c == '_' || c.is_ascii_alphabetic());
    let has_valid_chars = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-' | '/'));
    (has_valid_start && has_valid_chars).then(|| escape(name))
}

impl Decl {
    fn scalar(ty: Type, max: u64, min_bytes: u64) -> Self {
        Self { ty, max, min_bytes, is_date: false, shape: Shape::Scalar }
    }

    /// Converts a schema, or returns `None` if it has no CEL type. With `root`, the value is a resource, which
    /// implicitly has `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`.
    pub fn from_schema(schema: &Json, root: bool, name: &str) -> Option<Self> {
        if flag(schema, "x-kubernetes-int-or-string") {
            let max = limit(schema, "maxLength").map_or(REQUEST_BYTES_MAX - 2, |max| max.saturating_mul(4));
            return Some(Self::scalar(Type::Dyn, max, 1));
        }

        match str_field(schema, "type") {
            "array" => Self::from_array(schema, name),
            "object" => Self::from_object(schema, root, name),
            "string" => Some(Self::from_string(schema)),
            "boolean" => Some(Self::scalar(Type::Bool, 0, 4)),
            "number" => Some(Self::scalar(Type::Double, 0, 1)),
            "integer" => Some(Self::scalar(Type::Int, 0, 1)),
            _ => None,
        }
    }

    fn from_array(schema: &Json, name: &str) -> Option<Self> {
        let items = schema.get("items")?;
        let element = Self::from_schema(items, flag(items, "x-kubernetes-embedded-resource"), &format!("{name}.@idx"))?;
        let max = limit(schema, "maxItems").unwrap_or((REQUEST_BYTES_MAX - 2) / (element.min_bytes + 1));

        let kind = match str_field(schema, "x-kubernetes-list-type") {
            "set" => ListKind::Set,
            "map" => {
                let keys = schema.get("x-kubernetes-list-map-keys").and_then(Json::as_array).into_iter().flatten();
                ListKind::Map(keys.filter_map(|key| key.as_str().map(str::to_owned)).collect())
            }
            _ => ListKind::Atomic,
        };
        let ty = Type::list(element.ty.clone());
        Some(Self { ty, max, min_bytes: 2, is_date: false, shape: Shape::List(Arc::new(element), kind) })
    }

    fn from_object(schema: &Json, root: bool, name: &str) -> Option<Self> {
        if let Some(additional) = schema.get("additionalProperties").filter(|additional| additional.is_object()) {
            let embedded = flag(additional, "x-kubernetes-embedded-resource");
            let value = Self::from_schema(additional, embedded, &format!("{name}.@elem"))?;
            let max = limit(schema, "maxProperties").unwrap_or((REQUEST_BYTES_MAX - 2) / (value.min_bytes + 6));
            let ty = Type::map(Type::String, value.ty.clone());
            return Some(Self { ty, max, min_bytes: 2, is_date: false, shape: Shape::Map(Arc::new(value)) });
        }

        let required: BTreeSet<&str> =
            schema.get("required").and_then(Json::as_array).into_iter().flatten().filter_map(Json::as_str).collect();
        let mut min_bytes = 2;
        let mut fields = BTreeMap::new();
        let mut add_field = |field: &str, decl: Option<Self>, has_default: bool| {
            let Some(decl) = decl else { return };
            if required.contains(field) && !has_default {
                min_bytes += field.len() as u64 + decl.min_bytes + 4;
            }
            if let Some(escaped) = try_escape(field) {
                fields.insert(escaped, DeclField { name: field.to_owned(), decl: Arc::new(decl) });
            }
        };

        for (field, property) in schema.get("properties").and_then(Json::as_object).into_iter().flatten() {
            if root && matches!(field.as_str(), "metadata" | "kind" | "apiVersion") {
                continue;
            }
            let embedded = flag(property, "x-kubernetes-embedded-resource");
            let decl = Self::from_schema(property, embedded, &format!("{name}.{field}"));
            add_field(field, decl, property.get("default").is_some());
        }

        if root {
            for field in ["apiVersion", "kind"] {
                let max = Self::from_string(&schema["properties"][field]).max;
                add_field(field, Some(Self::scalar(Type::String, max, 2)), false);
            }
            let metadata = ["name", "generateName"].map(|field| {
                let declared = limit(&schema["properties"]["metadata"]["properties"][field], "maxLength");
                let max = declared.unwrap_or(NAME_LENGTH_MAX).min(NAME_LENGTH_MAX) * 4;
                let decl = Arc::new(Self::scalar(Type::String, max, 2));
                (field.to_owned(), DeclField { name: field.to_owned(), decl })
            });
            add_field("metadata", Some(Self::object(&format!("{name}.metadata"), metadata.into(), 2)), false);
        }
        Some(Self::object(name, fields, min_bytes))
    }

    fn object(name: &str, fields: BTreeMap<String, DeclField>, min_bytes: u64) -> Self {
        let types = fields.iter().map(|(field, decl_field)| (field.clone(), decl_field.decl.ty.clone())).collect();
        let ty = Type::Struct(Arc::new(Struct { name: name.to_owned(), fields: types, open: false }));
        Self { ty, max: 0, min_bytes, is_date: false, shape: Shape::Object(fields) }
    }

    fn from_string(schema: &Json) -> Self {
        let any = REQUEST_BYTES_MAX - 2;
        match str_field(schema, "format") {
            "byte" => Self::scalar(Type::Bytes, limit(schema, "maxLength").unwrap_or(any), 2),
            "duration" => Self::scalar(Type::Duration, 32, 3),
            "date" => Self { is_date: true, ..Self::scalar(Type::Timestamp, 12, 12) },
            "date-time" => Self::scalar(Type::Timestamp, 32, 21),
            _ => {
                let longest = || {
                    let values = schema.get("enum").and_then(Json::as_array).filter(|values| !values.is_empty())?;
                    values.iter().filter_map(Json::as_str).map(|value| value.len() as u64).max()
                };
                let max = limit(schema, "maxLength").map(|max| max.saturating_mul(4)).or_else(longest).unwrap_or(any);
                Self::scalar(Type::String, max, 2)
            }
        }
    }

    /// Maximum occurrences of this value in a request, if no enclosing schema has a limit.
    pub fn max_cardinality(&self) -> u64 {
        REQUEST_BYTES_MAX / (self.min_bytes + 1)
    }

    /// Returns the declaration of a property, by its unescaped name.
    pub fn field(&self, name: &str) -> Option<&Arc<Self>> {
        match &self.shape {
            Shape::Object(fields) => fields.get(&escape(name)).map(|field| &field.decl),
            _ => None,
        }
    }

    /// Returns the declaration of a list's elements or a map's values.
    pub fn element(&self) -> Option<&Arc<Self>> {
        match &self.shape {
            Shape::List(element, _) | Shape::Map(element) => Some(element),
            _ => None,
        }
    }

    /// Returns the maximum size of the value at `path`, or `None` if the path does not exist.
    pub(crate) fn size_at(&self, path: &[Arc<str>]) -> Option<u64> {
        let mut node = self;
        for (index, part) in path.iter().enumerate() {
            node = match (&**part, &node.shape) {
                ("@items", Shape::List(element, _)) | ("@values", Shape::Map(element)) => element,
                // A schema cannot limit the length of keys, and upstream counts them as empty.
                ("@keys", Shape::Map(_)) => return (index + 1 == path.len()).then_some(0),
                (field, Shape::Object(fields)) => &fields.get(field)?.decl,
                _ => return None,
            };
        }
        Some(node.max)
    }
}
