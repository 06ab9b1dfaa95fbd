//! Converts a CRD's `openAPIV3Schema` to the form in which kube-apiserver publishes it.

use serde_json::{Map, Value, json};

use super::SpecVersion;

const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the definition of a custom kind. `standard_fields` has the schemas of `apiVersion`, `kind` and `metadata`.
pub(super) fn publish(spec_version: SpecVersion, mut schema: Value, standard_fields: &Map<String, Value>) -> Value {
    // kubectl rejects every field that is not listed, unless none is.
    if !schema.is_object() || spec_version == SpecVersion::V2 && schema[PRESERVE_UNKNOWN] == true {
        return json!({"type": "object"});
    }

    convert(spec_version, &mut schema, standard_fields);
    add_properties(&mut schema, standard_fields);
    schema
}

fn convert(spec_version: SpecVersion, schema: &mut Value, standard_fields: &Map<String, Value>) {
    let is_embedded = schema["x-kubernetes-embedded-resource"] == true;
    let preserves_unknown = schema[PRESERVE_UNKNOWN] == true;
    let Some(keywords) = schema.as_object_mut() else { return };
    keywords.remove("example");
    keywords.remove("externalDocs");
    match spec_version {
        SpecVersion::V2 => reduce_to_v2(keywords),
        SpecVersion::V3 => unfold_int_or_string(keywords),
    }

    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                properties.values_mut().for_each(|property| convert(spec_version, property, standard_fields));
            }
            ("items" | "additionalProperties", child) => convert(spec_version, child, standard_fields),
            _ => {}
        }
    }

    if is_embedded && (spec_version == SpecVersion::V3 || !preserves_unknown) {
        add_properties(schema, standard_fields);
        let mut required = schema["required"].as_array().cloned().unwrap_or_default();
        for name in ["kind", "apiVersion"].map(Value::from) {
            if !required.contains(&name) {
                required.push(name);
            }
        }
        schema["required"] = required.into();
    }
}

/// Removes what OpenAPI v2 cannot express, and what would make kubectl reject a valid object.
fn reduce_to_v2(keywords: &mut Map<String, Value>) {
    let is_set = |value: Option<&Value>| value.is_some_and(|value| *value == true);
    if is_set(keywords.get("nullable")) || is_set(keywords.get(PRESERVE_UNKNOWN)) {
        for keyword in ["type", "items", "properties"] {
            keywords.remove(keyword);
        }
    }
    for keyword in ["allOf", "anyOf", "oneOf", "not", "nullable", "default"] {
        keywords.remove(keyword);
    }

    // kubectl treats `null` as a missing field.
    let Some(Value::Array(mut required)) = keywords.remove("required") else { return };
    let is_nullable = |schema: Option<&Value>| schema.is_some_and(|schema| schema["nullable"] == true);
    required.retain(|name| {
        let property = name.as_str().and_then(|name| keywords.get("properties")?.get(name));
        !is_nullable(property) && !is_nullable(keywords.get("additionalProperties"))
    });
    if !required.is_empty() {
        keywords.insert("required".into(), required.into());
    }
}

/// Spells out `x-kubernetes-int-or-string` for clients that do not know the extension.
fn unfold_int_or_string(keywords: &mut Map<String, Value>) {
    if keywords.get("x-kubernetes-int-or-string").is_none_or(|flag| *flag != true) {
        return;
    }

    let either = json!([{"type": "integer"}, {"type": "string"}]);
    let first_of_all = keywords.get("allOf").map(|all| &all[0]["anyOf"]);
    if keywords.get("anyOf") == Some(&either) || first_of_all == Some(&either) {
        return;
    }

    if !keywords.contains_key("anyOf") {
        keywords.insert("anyOf".into(), either);
    } else if let Value::Array(all) = keywords.entry("allOf").or_insert_with(|| json!([])) {
        all.insert(0, json!({"anyOf": either}));
    }
}

fn add_properties(schema: &mut Value, added: &Map<String, Value>) {
    match &mut schema["properties"] {
        Value::Object(properties) => properties.extend(added.clone()),
        other => *other = added.clone().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMBEDDED: &str = "x-kubernetes-embedded-resource";
    const INT_OR_STRING: &str = "x-kubernetes-int-or-string";

    fn published(spec_version: SpecVersion, schema: &Value) -> Value {
        let standard_fields = Map::from_iter([("kind".to_owned(), json!({}))]);
        let root = json!({"type": "object", "properties": {"spec": {"type": "array", "items": schema}}});
        publish(spec_version, root, &standard_fields)["properties"]["spec"]["items"].take()
    }

    #[test]
    fn v2_has_only_what_kubectl_can_validate() {
        let (string, nullable) = (json!({"type": "string"}), json!({"type": "string", "nullable": true}));
        for (schema, expected) in [
            (
                json!({"type": "object", PRESERVE_UNKNOWN: true, "properties": {"a": string}}),
                json!({PRESERVE_UNKNOWN: true}),
            ),
            (json!({"type": "array", PRESERVE_UNKNOWN: true, "items": string}), json!({PRESERVE_UNKNOWN: true})),
            (json!({"type": "array", "nullable": true, "items": string}), json!({})),
            (
                json!({"type": "string", "default": "a", "example": "a", "title": "t"}),
                json!({"type": "string", "title": "t"}),
            ),
            (json!({INT_OR_STRING: true, "anyOf": [{"type": "integer"}, string]}), json!({INT_OR_STRING: true})),
            (
                json!({"required": ["a", "not"], "properties": {"a": nullable, "not": string}, "not": {}, "oneOf": [{}]}),
                json!({"required": ["not"], "properties": {"a": {}, "not": string}}),
            ),
            (json!({"required": ["a"], "additionalProperties": nullable}), json!({"additionalProperties": {}})),
            (json!({EMBEDDED: true, PRESERVE_UNKNOWN: true}), json!({EMBEDDED: true, PRESERVE_UNKNOWN: true})),
            (
                json!({EMBEDDED: true, "required": ["kind"]}),
                json!({EMBEDDED: true, "required": ["kind", "apiVersion"], "properties": {"kind": {}}}),
            ),
        ] {
            assert_eq!(published(SpecVersion::V2, &schema), expected, "{schema}");
        }
    }

    #[test]
    fn root_that_preserves_unknown_fields_has_properties_only_in_v3() {
        let schema = json!({"type": "object", PRESERVE_UNKNOWN: true, "properties": {"spec": {"type": "object"}}});
        assert_eq!(publish(SpecVersion::V2, schema.clone(), &Map::new()), json!({"type": "object"}));
        assert_eq!(publish(SpecVersion::V3, schema.clone(), &Map::new()), schema);
    }

    #[test]
    fn v3_spells_out_extensions() {
        let either = json!([{"type": "integer"}, {"type": "string"}]);
        let unfolded = json!({INT_OR_STRING: true, "anyOf": either});
        for (schema, expected) in [
            (json!({INT_OR_STRING: true}), unfolded.clone()),
            (unfolded.clone(), unfolded),
            (
                json!({INT_OR_STRING: true, "anyOf": [{"maxLength": 3}]}),
                json!({INT_OR_STRING: true, "anyOf": [{"maxLength": 3}], "allOf": [{"anyOf": either}]}),
            ),
            (
                json!({EMBEDDED: true, PRESERVE_UNKNOWN: true}),
                json!({EMBEDDED: true, PRESERVE_UNKNOWN: true, "required": ["kind", "apiVersion"], "properties": {"kind": {}}}),
            ),
        ] {
            assert_eq!(published(SpecVersion::V3, &schema), expected, "{schema}");
        }
    }
}
