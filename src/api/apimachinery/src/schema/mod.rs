//! One schema engine for both built-in kinds and custom resources.
//!
//! A [`Schema`] gives a value's type, its Go type name (which error messages include) and its merge strategy. Built-in
//! schemas are loaded from a table ([`builtin`]), and those of custom resources are compiled from their CRDs
//! ([`custom`]). Every schema-driven operation is implemented once for both: decoding and canonicalization
//! ([`decode`]), strategic merge patch ([`strategic`]) and server-side apply ([`crate::structured`]).

pub mod builtin;
mod canonical;
pub mod custom;
pub mod decode;
pub mod strategic;
pub mod time;
mod tree;

use std::{ops::Deref, sync::Arc};

use serde_json::Value;

pub use self::{
    canonical::try_canonicalize,
    tree::{Tree, parse_unique},
};
use crate::field::Path;

/// A value does not match its Go type. The message is Go's, because the API returns it to clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnmarshalError(String);

/// The schema of one value in an object.
#[derive(Debug, Clone)]
pub struct Schema {
    /// The type of the value.
    pub kind: Kind,
    /// The Go type name, for error messages. Empty for custom resources.
    pub go: Arc<str>,
    /// How server-side apply merges the value.
    pub merge: Merge,
    /// The OpenAPI constraints from the CRD. `None` for built-in types.
    pub rules: Option<Arc<custom::Rules>>,
}

impl Schema {
    /// Creates a schema with the default merge strategy and no constraints.
    pub fn new(kind: Kind, go: impl Into<Arc<str>>) -> Self {
        Self { kind, go: go.into(), merge: Merge::Default, rules: None }
    }

    /// Returns the schema of a struct field or of a map's values, or `None` if `name` is not allowed.
    pub fn field(&self, name: &str) -> Option<&Schema> {
        match &self.kind {
            Kind::Map(values) => Some(values),
            Kind::Struct(fields) => fields.field(name).map(|field| &field.schema).or(fields.rest.as_deref()),
            Kind::Union(_) => builtin::json_schema_props().field(name).map(|field| &field.schema),
            _ => None,
        }
    }

    /// Returns the schema of a list's items, or `None` if this is not a list.
    pub fn items(&self) -> Option<&Schema> {
        if let Kind::List(items) = &self.kind { Some(items) } else { None }
    }

    /// Calls `visit` on a value of a custom resource and then on its descendants. Skips the subtrees whose schema has
    /// no `rules`.
    pub fn walk(&self, value: &Value, path: &Path, visit: &mut impl FnMut(&Schema, &Value, &Path)) {
        if self.rules.is_none() {
            return;
        }

        visit(self, value, path);
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    let Some(child) = self.field(name) else { continue };
                    let is_declared = matches!(&self.kind, Kind::Struct(structure) if structure.field(name).is_some());
                    child.walk(value, &if is_declared { path.child(name) } else { path.key(name) }, visit);
                }
            }
            Value::Array(items) => {
                if let Some(child) = self.items() {
                    for (index, item) in items.iter().enumerate() {
                        child.walk(item, &path.index(index), visit);
                    }
                }
            }
            _ => {}
        }
    }
}

/// The type of a value.
#[derive(Debug, Clone)]
pub enum Kind {
    /// A boolean.
    Bool,
    /// An integer with this many bits.
    Int(u32),
    /// A floating-point number.
    Float,
    /// A string.
    String,
    /// Bytes, encoded as base64.
    Bytes,
    /// A resource quantity, such as `500m`.
    Quantity,
    /// An `i32` or a string.
    IntOrString,
    /// A timestamp with second precision.
    Time,
    /// A timestamp with microsecond precision.
    MicroTime,
    /// Arbitrary JSON, preserved as it is.
    Any,
    /// One of the `JSONSchemaPropsOr*` types of a CRD: a JSON schema or the given alternative.
    Union(Union),
    /// A list with this item schema.
    List(Arc<Schema>),
    /// A map with arbitrary keys and this value schema.
    Map(Arc<Schema>),
    /// An object with declared fields.
    Struct(StructRef),
}

/// The alternative to a JSON schema in a [`Kind::Union`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Union {
    /// A boolean.
    Bool,
    /// A list of JSON schemas.
    Array,
    /// A list of strings.
    Strings,
}

/// How server-side apply merges a value (`x-kubernetes-list-type` and `x-kubernetes-map-type`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merge {
    /// Maps and structs merge by field, and everything else is replaced.
    Default,
    /// The value is replaced as a whole.
    Atomic,
    /// A list that merges as a set of scalars.
    Set,
    /// A list whose items are identified by these key fields.
    Keyed(Arc<[Box<str>]>),
}

/// A field's strategic merge patch strategy (`patchStrategy` and `patchMergeKey`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Patch {
    /// Whether a list is merged instead of replaced.
    pub merges: bool,
    /// Whether the field has the `retainKeys` strategy.
    pub retains_keys: bool,
    /// The merge key that identifies items. `None` for lists of scalars.
    pub key: Option<Box<str>>,
}

/// A field of a struct.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools, reason = "each flag is an independent property of the Go declaration")]
pub struct Field {
    /// The JSON name.
    pub name: Box<str>,
    /// The schema of the field's value.
    pub schema: Schema,
    /// Whether the Go field is a pointer, so that unset differs from the zero value.
    pub pointer: bool,
    /// Whether the Go field is tagged `omitempty`.
    pub omit_empty: bool,
    /// Whether the Go field is tagged `omitzero`, which also omits a zero struct.
    pub omit_zero: bool,
    /// Whether OpenAPI lists the field as required.
    pub required: bool,
    /// The names of the embedded Go structs that contain the field, each followed by a dot. Type errors include them.
    pub embedded_in: Box<str>,
    /// The strategic merge patch strategy.
    pub patch: Patch,
    /// The documented default. It is used when a list item omits one of its keys.
    pub default: Option<Value>,
}

impl Field {
    /// Returns the effective default: the documented one, or the zero value of a scalar that Go always serializes.
    pub fn default(&self) -> Option<Value> {
        let is_written = !self.pointer
            && !self.omit_empty
            && matches!(self.schema.kind, Kind::Bool | Kind::Int(_) | Kind::Float | Kind::String);
        self.default.clone().or_else(|| is_written.then(|| decode::zero(&self.schema)))
    }
}

/// The schema of an object with declared fields.
#[derive(Debug)]
pub struct Struct {
    /// The full OpenAPI name. Empty for custom resources.
    pub name: Box<str>,
    /// The Go type name, such as `v1.PodSpec`.
    pub go: Arc<str>,
    /// The declared fields, in Go declaration order for built-in types.
    pub fields: Vec<Field>,
    /// The schema of undeclared fields (`additionalProperties`), if they are allowed.
    pub rest: Option<Arc<Schema>>,
    /// Whether server-side apply replaces the struct as a whole.
    pub atomic: bool,
    /// Whether unknown fields are preserved instead of pruned.
    pub preserves_unknown: bool,
}

impl Struct {
    /// Looks up a declared field by its JSON name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| &*field.name == name)
    }

    /// Returns the Go type name without its package, such as `PodSpec`.
    pub fn short_name(&self) -> &str {
        self.go.rsplit('.').next().unwrap_or_default()
    }
}

/// A reference to a struct schema. Built-in structs are referenced by index because they can be recursive.
#[derive(Debug, Clone)]
pub enum StructRef {
    /// An index into the table of built-in structs.
    Builtin(usize),
    /// A struct compiled from a CRD.
    Custom(Arc<Struct>),
}

impl Deref for StructRef {
    type Target = Struct;

    fn deref(&self) -> &Struct {
        match self {
            Self::Builtin(index) => builtin::struct_at(*index),
            Self::Custom(structure) => structure,
        }
    }
}
