//! Schema lookup and schema-driven decoding for built-in and custom kinds.

use apimachinery::schema::{
    self, Schema, Tree, builtin, custom,
    decode::{self, Form},
};
use serde_json::Value;

use crate::endpoints::body::Target;

/// Returns the schema of a built-in or custom kind.
pub fn lookup(target: &Target) -> Option<Schema> {
    if let Some(custom) = &target.custom {
        return Some(custom.schema.compiled().schema.clone());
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

/// Canonicalizes an object of a built-in kind in place. Returns `false` if it needs [`check`] or [`canonicalize`],
/// because it is a custom resource or there may be something to report.
#[must_use]
pub fn try_canonicalize(target: &Target, object: &mut Value) -> bool {
    target.custom.is_none()
        && lookup(target).is_some_and(|schema| schema::try_canonicalize(&schema, object, Form::Request))
}

/// Like [`check`], but for an object that the server built or modified.
///
/// # Errors
/// See [`check`].
pub fn canonicalize(target: &Target, object: &mut Value) -> Result<Vec<String>, String> {
    if try_canonicalize(target, object) {
        return Ok(Vec::new());
    }

    let Some(schema) = lookup(target) else { return Ok(Vec::new()) };
    let tree = Tree::from(object.clone());
    decode_into(&schema, target.custom.is_some(), tree, object)
}

/// Converts a built-in object to its canonical storage form.
///
/// # Errors
/// See [`check`].
pub fn canonicalize_stored(target: &Target, object: &mut Value) -> Result<(), String> {
    let Some(schema) = builtin::of(&target.group, &target.version, &target.kind) else { return Ok(()) };
    if !schema::try_canonicalize(&schema, object, Form::Stored) {
        let stored = decode::decode_stored(&schema, Tree::from(object.clone())).map_err(|error| error.to_string())?;
        replace_except_type_meta(object, stored);
    }
    Ok(())
}

fn decode_into(schema: &Schema, is_custom: bool, tree: Tree, object: &mut Value) -> Result<Vec<String>, String> {
    let decoded = if is_custom { custom::decode(schema, tree) } else { decode::decode(schema, tree) };
    let mut decoded = decoded.map_err(|error| error.to_string())?;
    if is_custom && !custom::fill_defaults(schema, &mut decoded.value) {
        return Err("the object is too large with the defaults of its CustomResourceDefinition".into());
    }
    replace_except_type_meta(object, decoded.value);
    Ok(decoded.problems)
}

fn replace_except_type_meta(object: &mut Value, mut replacement: Value) {
    for field in ["apiVersion", "kind"] {
        if let Some(value) = object.get_mut(field) {
            replacement[field] = value.take();
        }
    }
    *object = replacement;
}
