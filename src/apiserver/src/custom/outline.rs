//! Decodes a stored CRD without its schemas, which are nearly all of its size.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Map, Value, value::RawValue};

/// A CRD whose schemas are still encoded.
#[derive(Debug)]
pub struct Outline {
    /// The CRD without `spec.versions[].schema`.
    pub crd: Value,
    /// The `openAPIV3Schema` of each version, as slices of the stored CRD.
    pub schemas: Vec<Option<Bytes>>,
}

impl Outline {
    /// # Errors
    /// Fails if `spec`, `spec.versions` or one of their members has the wrong type.
    pub fn parse(stored: &Bytes) -> serde_json::Result<Self> {
        let (mut crd, spec) = decode_except(serde_json::from_slice(stored)?, "spec")?;
        let (mut spec, encoded_versions) = decode_except(spec, "versions")?;
        let encoded_versions: Vec<Option<&RawValue>> =
            serde_json::from_str(encoded_versions.map_or("[]", RawValue::get))?;

        let (mut versions, mut schemas) = (Vec::new(), Vec::new());
        for version in encoded_versions {
            let (version, validation) = decode_except(version, "schema")?;
            let (_, schema) = decode_except(validation, "openAPIV3Schema")?;
            versions.push(version);
            schemas.push(schema.map(|schema| stored.slice_ref(schema.get().as_bytes())));
        }

        spec["versions"] = versions.into();
        crd["spec"] = spec;
        Ok(Self { crd, schemas })
    }
}

/// Decodes an object except for one member, which is returned separately. An absent object is empty.
fn decode_except<'a>(object: Option<&'a RawValue>, name: &str) -> serde_json::Result<(Value, Option<&'a RawValue>)> {
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(object.map_or("{}", RawValue::get))?;
    let excluded = members.remove(name).filter(|member| member.get() != "null");

    let mut decoded = Map::new();
    for (name, member) in members {
        decoded.insert(name, serde_json::from_str(member.get())?);
    }
    Ok((decoded.into(), excluded))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(crd: &Value) -> serde_json::Result<Outline> {
        Outline::parse(&crd.to_string().into())
    }

    #[test]
    fn schemas_are_separated_from_the_rest() {
        let versions =
            json!([{"name": "v1", "schema": {"openAPIV3Schema": {"type": "object"}}}, {"name": "v2", "schema": null}]);
        let outline = parse(&json!({"spec": {"group": "g", "versions": versions}, "status": {"a": 1}})).unwrap();
        assert_eq!(
            outline.crd,
            json!({"spec": {"group": "g", "versions": [{"name": "v1"}, {"name": "v2"}]}, "status": {"a": 1}})
        );
        assert_eq!(outline.schemas, [Some(Bytes::from(r#"{"type":"object"}"#)), None]);
    }

    #[test]
    fn wrong_types_are_errors() {
        for crd in
            [json!([]), json!({"spec": 1}), json!({"spec": {"versions": {}}}), json!({"spec": {"versions": [1]}})]
        {
            assert!(parse(&crd).is_err(), "{crd}");
        }
    }
}
