//! The static type system.

use std::{collections::BTreeMap, fmt, sync::Arc};

/// A CEL type.
#[derive(Debug, Clone)]
pub enum Type {
    /// `bool`.
    Bool,
    /// `int`.
    Int,
    /// `uint`.
    Uint,
    /// `double`.
    Double,
    /// `string`.
    String,
    /// `bytes`.
    Bytes,
    /// `null_type`.
    Null,
    /// `google.protobuf.Duration`.
    Duration,
    /// `google.protobuf.Timestamp`.
    Timestamp,
    /// `dyn`: known only at runtime.
    Dyn,
    /// The type of an expression that failed to check. It matches anything, to avoid follow-up errors.
    Error,
    /// `list(T)`.
    List(Arc<Type>),
    /// `map(K, V)`.
    Map(Arc<Type>, Arc<Type>),
    /// An object type with named fields.
    Struct(Arc<Struct>),
    /// A library type, with its name and type parameters.
    Opaque(Arc<str>, Arc<[Type]>),
    /// `type(T)`: the type of a type value.
    Type(Arc<Type>),
    /// A type variable, resolved by unification.
    Param(u32),
}

/// An object type with named fields.
#[derive(Debug)]
pub struct Struct {
    /// The type name. Two object types are equal if their names are.
    pub name: String,
    /// Field types, by escaped name.
    pub fields: BTreeMap<String, Type>,
    /// Whether undeclared fields are allowed, with type `dyn`.
    pub open: bool,
}

impl Type {
    /// Returns `list(element)`.
    pub fn list(element: Self) -> Self {
        Self::List(Arc::new(element))
    }

    /// Returns `map(key, value)`.
    pub fn map(key: Self, value: Self) -> Self {
        Self::Map(Arc::new(key), Arc::new(value))
    }

    /// Returns an object type with exactly these fields.
    pub fn object(name: &str, fields: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        let fields = fields.into_iter().map(|(name, ty)| (name.to_owned(), ty)).collect();
        Self::Struct(Arc::new(Struct { name: name.to_owned(), fields, open: false }))
    }

    pub(crate) fn opaque(name: &str) -> Self {
        Self::Opaque(name.into(), Arc::new([]))
    }

    pub(crate) fn optional(inner: Self) -> Self {
        Self::Opaque("optional_type".into(), Arc::new([inner]))
    }

    /// Returns `T` if this is `optional_type(T)`.
    pub(crate) fn optional_inner(&self) -> Option<&Self> {
        match self {
            Self::Opaque(name, params) if &**name == "optional_type" => params.first(),
            _ => None,
        }
    }

    /// Returns the type name without parameters.
    pub fn name(&self) -> &str {
        match self {
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Null => "null_type",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::Dyn | Self::Param(_) => "dyn",
            Self::Error => "*error*",
            Self::List(_) => "list",
            Self::Map(..) => "map",
            Self::Struct(ty) => &ty.name,
            Self::Opaque(name, _) => name,
            Self::Type(_) => "type",
        }
    }

    pub(crate) fn is_dyn(&self) -> bool {
        matches!(self, Self::Dyn)
    }

    pub(crate) fn is_dyn_or_error(&self) -> bool {
        matches!(self, Self::Dyn | Self::Error)
    }

    /// Whether two types are identical, including their parameters.
    pub(crate) fn is_exactly(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::List(one), Self::List(other)) | (Self::Type(one), Self::Type(other)) => one.is_exactly(other),
            (Self::Map(key, value), Self::Map(other_key, other_value)) => {
                key.is_exactly(other_key) && value.is_exactly(other_value)
            }
            (Self::Struct(one), Self::Struct(other)) => one.name == other.name,
            (Self::Opaque(one, params), Self::Opaque(other, others)) => {
                one == other
                    && params.len() == others.len()
                    && params.iter().zip(others.iter()).all(|(one, other)| one.is_exactly(other))
            }
            (Self::Param(one), Self::Param(other)) => one == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

/// Formats the type as error messages show it.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::Error => f.write_str("!error!"),
            Self::Param(number) => write!(f, "_var{number}"),
            Self::List(element) => write!(f, "list({element})"),
            Self::Map(key, value) => write!(f, "map({key}, {value})"),
            Self::Type(inner) => write!(f, "type({inner})"),
            Self::Opaque(name, params) if !params.is_empty() => {
                let params: Vec<String> = params.iter().map(ToString::to_string).collect();
                write!(f, "{name}({})", params.join(", "))
            }
            other => f.write_str(other.name()),
        }
    }
}
