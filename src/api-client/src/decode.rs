//! Strict decoding, retried on a repaired document if it fails.

#[cfg(test)]
mod tests;

use apimachinery::schema::{Kind, Schema, builtin};
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Go's zero `time.Time`, which the API serializes as `null`.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Decodes an object of a built-in kind.
///
/// # Errors
/// If `json` does not match the kind's schema.
pub fn decode<K: Resource<DynamicType = ()> + DeserializeOwned>(json: &str) -> serde_json::Result<K> {
    decode_or_repair(json, &|object| {
        if let Some(schema) = builtin::of(&K::group(&()), &K::version(&()), &K::kind(&())) {
            repair(&schema, object);
        }
    })
}

/// Sends a request whose response is an object of a built-in kind.
///
/// # Errors
/// If the request fails, or as [`decode`].
pub async fn request_object<K>(client: &Client, request: http::Request<Vec<u8>>) -> kube::Result<K>
where
    K: Resource<DynamicType = ()> + DeserializeOwned,
{
    decode(&client.request_text(request).await?).map_err(kube::Error::SerdeError)
}

/// Sends a request whose response has no built-in schema, such as a list from an aggregated API server.
///
/// As in Go, a field that is `null` is equivalent to an absent one.
///
/// # Errors
/// If the request fails, or the response is not a `T`.
pub async fn request<T: DeserializeOwned>(client: &Client, request: http::Request<Vec<u8>>) -> kube::Result<T> {
    decode_or_repair(&client.request_text(request).await?, &remove_null_fields).map_err(kube::Error::SerdeError)
}

fn decode_or_repair<T: DeserializeOwned>(json: &str, repair: &dyn Fn(&mut Value)) -> serde_json::Result<T> {
    serde_json::from_str(json).or_else(|_| {
        let mut value = serde_json::from_str(json)?;
        repair(&mut value);
        // Going through a string again avoids compiling a second deserializer for every kind.
        serde_json::from_str(&value.to_string())
    })
}

/// Rewrites the values that Go accepts and k8s-openapi does not into equivalent ones.
fn repair(schema: &Schema, value: &mut Value) {
    match (&schema.kind, value) {
        (Kind::Time | Kind::MicroTime, time @ Value::Null) => *time = ZERO_TIME.into(),
        (Kind::List(_), list @ Value::Null) => *list = Value::Array(Vec::new()),
        (Kind::List(item), Value::Array(items)) => items.iter_mut().for_each(|value| repair(item, value)),
        (Kind::Map(entry), Value::Object(entries)) => entries.values_mut().for_each(|value| repair(entry, value)),
        (Kind::Struct(structure), Value::Object(object)) => {
            for field in &structure.fields {
                let is_null = object.get(&*field.name).is_none_or(Value::is_null);

                // Go does not check the `kind` and `apiVersion` of an embedded object, such as a volume claim template.
                if &*field.embedded_in == "TypeMeta." || is_null && !field.required {
                    object.remove(&*field.name);
                } else {
                    repair(&field.schema, object.entry(&*field.name).or_insert(Value::Null));
                }
            }
        }
        _ => {}
    }
}

fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        _ => {}
    }
}
