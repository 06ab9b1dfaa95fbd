//! Derives the CEL types of built-in and custom kinds from their schemas.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::schema::{Kind, Schema, Struct, builtin};
use cel::Type;

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Returns the type of a kind's objects. Nested types are named after their path, as in `Deployment.spec`.
pub fn of_kind(schema: &Schema, kind: &str) -> Type {
    match &schema.kind {
        Kind::Struct(structure) => of_struct(structure, kind, true, &[]),
        _ => Type::Dyn,
    }
}

/// `enclosing` names the structs around the value. A recursive reference to one of them is `dyn`.
fn of_value(schema: &Schema, path: &str, enclosing: &[&str]) -> Type {
    let rules = schema.rules.as_deref();
    let map = |values| Type::map(Type::String, of_value(values, &format!("{path}.@elem"), enclosing));
    match &schema.kind {
        Kind::Bool => Type::Bool,
        Kind::Int(_) => Type::Int,
        Kind::Float => Type::Double,
        Kind::Bytes => Type::Bytes,
        Kind::Time | Kind::MicroTime => Type::Timestamp,
        Kind::String => match rules.and_then(|rules| rules.format.as_deref()) {
            Some("byte") => Type::Bytes,
            Some("date" | "date-time") => Type::Timestamp,
            Some("duration") => Type::Duration,
            _ => Type::String,
        },
        Kind::Quantity | Kind::IntOrString | Kind::Any | Kind::Union(_) => Type::Dyn,
        Kind::List(items) => Type::list(of_value(items, &format!("{path}.@idx"), enclosing)),
        Kind::Map(values) => map(values),
        Kind::Struct(structure) if !structure.name.is_empty() && enclosing.contains(&&*structure.name) => Type::Dyn,
        Kind::Struct(structure) => match &structure.rest {
            Some(values) if structure.fields.is_empty() => map(values),
            _ => of_struct(structure, path, rules.is_some_and(|rules| rules.is_embedded), enclosing),
        },
    }
}

fn of_struct(structure: &Struct, path: &str, is_resource: bool, enclosing: &[&str]) -> Type {
    let enclosing = [enclosing, &[&*structure.name]].concat();
    let mut fields = BTreeMap::new();
    for field in &structure.fields {
        let ty = of_value(&field.schema, &format!("{path}.{}", field.name), &enclosing);
        // Reserved words such as `namespace` are also accessible without escaping.
        fields.insert(field.name.to_string(), ty.clone());
        fields.insert(cel::escape(&field.name), ty);
    }

    if is_resource && let Some(metadata) = builtin::named(OBJECT_META) {
        fields.extend(["apiVersion", "kind"].map(|name| (name.to_owned(), Type::String)));
        fields.insert("metadata".to_owned(), of_value(&metadata, &format!("{path}.metadata"), &enclosing));
    }
    Type::Struct(Arc::new(cel::Struct { name: path.to_owned(), fields, open: false }))
}
