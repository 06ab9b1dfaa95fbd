//! The declarations available to an expression.

use std::{collections::BTreeMap, sync::Arc};

use crate::types::Type;

/// The optional macros that are enabled.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Macros {
    /// `cel.bind`.
    pub(crate) bind: bool,
}

/// An optional set of functions and types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extension {
    /// `cel.bind` and `includes`, for DRA device selectors.
    Devices,
    /// `Object{…}`, `JSONPatch{…}` and `jsonpatch.escapeKey`, for mutating admission policies.
    Mutation,
}

/// The variables and extensions that an expression is compiled against.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    pub(crate) variables: BTreeMap<String, Type>,
    pub(crate) extensions: Vec<Extension>,
}

impl Environment {
    /// Creates an environment with these variables and no extensions.
    pub fn new<'a>(variables: impl IntoIterator<Item = (&'a str, Type)>) -> Self {
        let variables = variables.into_iter().map(|(name, ty)| (name.to_owned(), ty)).collect();
        Self { variables, extensions: Vec::new() }
    }

    /// Adds a variable, replacing any of the same name.
    #[must_use]
    pub fn with(mut self, name: &str, ty: Type) -> Self {
        self.variables.insert(name.to_owned(), ty);
        self
    }

    /// Enables an extension.
    #[must_use]
    pub fn extended(mut self, extension: Extension) -> Self {
        self.extensions.push(extension);
        self
    }

    pub(crate) fn macros(&self) -> Macros {
        Macros { bind: self.has(Extension::Devices) }
    }

    pub(crate) fn has(&self, extension: Extension) -> bool {
        self.extensions.contains(&extension)
    }

    /// Resolves a type name such as `int` or `net.IP`.
    pub(crate) fn type_named(&self, name: &str) -> Option<Type> {
        let name = name.strip_prefix('.').unwrap_or(name);
        Some(match name {
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "null_type" => Type::Null,
            "google.protobuf.Duration" => Type::Duration,
            "google.protobuf.Timestamp" => Type::Timestamp,
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "type" => Type::Type(Arc::new(Type::Dyn)),
            "optional_type" => Type::optional(Type::Dyn),
            "kubernetes.Quantity" | "net.IP" | "net.CIDR" | "kubernetes.URL" | "kubernetes.Semver" => {
                Type::opaque(name)
            }
            _ => return self.message(name),
        })
    }

    /// Resolves the name of a message type that expressions can construct.
    pub(crate) fn message(&self, name: &str) -> Option<Type> {
        if !self.has(Extension::Mutation) {
            return None;
        }
        if name == "JSONPatch" {
            let fields = [("op", Type::String), ("path", Type::String), ("from", Type::String), ("value", Type::Dyn)];
            return Some(Type::object(name, fields));
        }
        (name == "Object" || name.starts_with("Object.")).then(|| {
            Type::Struct(Arc::new(crate::types::Struct { name: name.to_owned(), fields: BTreeMap::new(), open: true }))
        })
    }
}
