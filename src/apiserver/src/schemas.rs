//! Schema lookup and schema-driven decoding for built-in and custom kinds.

use apimachinery::schema::{Schema, Tree, builtin, custom, decode};
use serde_json::Value;

use crate::endpoints::body::Target;

/// Returns the schema of a built-in or custom kind.
pub fn lookup(target: &Target) -> Option<Schema> {
    if let Some(custom) = &target.custom {
        return Some(custom.compiled.schema().clone());
    }
    if target.group == "meta.k8s.io" {
        return builtin::named(&format!("io.k8s.apimachinery.pkg.apis.meta.{}.{}", target.version, target.kind));
    }
    builtin::of(&target.group, &target.version, &target.kind)
}

/// Decodes `json` against the target's schema into `object`, preserving the `apiVersion` and `kind` already in
/// `object`. Returns a message for each unknown or duplicate field. Does nothing if the kind has no schema.
///
/// # Errors
/// Returns the message of Go's decoder if a field has the wrong type.
pub fn check(target: &Target, json: &[u8], object: &mut Value) -> Result<Vec<String>, String> {
    let Some(schema) = lookup(target) else { return Ok(Vec::new()) };
    let tree: Tree = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    decode_into(&schema, target.custom.is_some(), tree, object)
}

/// Like [`check`], but for an object that the server built or modified.
///
/// # Errors
/// See [`check`].
pub fn canonicalize(target: &Target, object: &mut Value) -> Result<Vec<String>, String> {
    let Some(schema) = lookup(target) else { return Ok(Vec::new()) };
    let tree = Tree::from(object.clone());
    decode_into(&schema, target.custom.is_some(), tree, object)
}

/// Returns the canonical storage form of a built-in object.
///
/// # Errors
/// See [`check`].
pub fn stored(target: &Target, object: Value) -> Result<Value, String> {
    let Some(schema) = builtin::of(&target.group, &target.version, &target.kind) else { return Ok(object) };
    let type_meta = ["apiVersion", "kind"].map(|field| (field, object.get(field).cloned()));
    let mut stored = decode::decode_stored(&schema, Tree::from(object)).map_err(|error| error.to_string())?;
    for (field, value) in type_meta {
        if let Some(value) = value {
            stored[field] = value;
        }
    }
    Ok(stored)
}

fn decode_into(schema: &Schema, is_custom: bool, tree: Tree, object: &mut Value) -> Result<Vec<String>, String> {
    let decoded = if is_custom { custom::decode(schema, tree) } else { decode::decode(schema, tree) };
    let mut decoded = decoded.map_err(|error| error.to_string())?;
    if is_custom {
        custom::fill_defaults(schema, &mut decoded.value);
    }
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get(field) {
            decoded.value[field] = value.clone();
        }
    }
    *object = decoded.value;
    Ok(decoded.problems)
}
