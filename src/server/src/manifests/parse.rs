//! Splits a manifest file into objects.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use serde_json::Value;

/// One object of a file. Its fields are safe to use in a URL path.
#[derive(Debug)]
pub struct Manifest {
    pub file: Arc<Path>,
    pub api_version: String,
    pub kind: String,
    pub namespace: Option<String>,
    pub name: String,
    pub object: Value,
}

/// Parses YAML documents or a stream of JSON objects, and flattens lists.
///
/// # Errors
/// Fails if any object is invalid or there is none, since the file may then be incomplete.
pub fn file(path: &Path, text: &str) -> Result<Vec<Manifest>, String> {
    let documents: Vec<Result<Value, String>> = if path.extension().is_some_and(|extension| extension == "json") {
        let values = serde_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<Value>, _>>();
        values.map_err(|error| error.to_string())?.into_iter().map(Ok).collect()
    } else {
        split_yaml(text).into_iter().map(parse_yaml).filter(|document| *document != Ok(Value::Null)).collect()
    };

    let (file, mut manifests) = (Arc::from(path), Vec::new());
    for (document, number) in documents.into_iter().zip(1..) {
        let added = document.and_then(|document| add(&mut manifests, &file, document));
        added.map_err(|reason| format!("document {number}: {reason}"))?;
    }

    if manifests.is_empty() {
        return Err("it has no objects; delete the file if that is intended".to_owned());
    }
    Ok(manifests)
}

/// Splits before each line that starts a document.
fn split_yaml(text: &str) -> Vec<&str> {
    let is_marker = |at: &usize| text[at + 3..].chars().next().is_none_or(char::is_whitespace);
    let starts = text.match_indices("\n---").map(|(at, _)| at + 1).filter(is_marker);
    let bounds: Vec<usize> = [0].into_iter().chain(starts).chain([text.len()]).collect();
    bounds.windows(2).map(|pair| &text[pair[0]..pair[1]]).collect()
}

fn parse_yaml(document: &str) -> Result<Value, String> {
    // The API server's decoder limits the expansion of aliases.
    let json = apiserver::endpoints::body::to_json(&Bytes::copy_from_slice(document.as_bytes()))?;
    let mut value = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
    convert_yaml_1_1(&mut value, false);
    Ok(value)
}

/// Resolves the YAML 1.1 syntax that kubectl accepts and manifests commonly use: merge keys, and octal file modes.
fn convert_yaml_1_1(value: &mut Value, is_in_volume: bool) {
    if let Value::Array(items) = value {
        items.iter_mut().for_each(|item| convert_yaml_1_1(item, is_in_volume));
    }
    let Value::Object(fields) = value else { return };

    for (key, field) in fields.iter_mut() {
        let is_mode = is_in_volume && matches!(key.as_str(), "mode" | "defaultMode");
        let digits = field.as_str().filter(|text| is_mode && text.starts_with('0'));
        match digits.and_then(|digits| u32::from_str_radix(digits, 8).ok()) {
            Some(mode) => *field = mode.into(),
            // A volume's attributes and options are maps of strings.
            None if matches!(key.as_str(), "volumeAttributes" | "options") => convert_yaml_1_1(field, false),
            None => convert_yaml_1_1(field, is_in_volume || key == "volumes"),
        }
    }

    let is_mergeable = |it: &Value| it.is_object() || it.as_array().is_some_and(|it| it.iter().all(Value::is_object));
    let sources = match fields.get("<<").is_some_and(is_mergeable).then(|| fields.remove("<<")).flatten() {
        Some(Value::Array(sources)) => sources,
        source => Vec::from_iter(source),
    };
    for (key, field) in sources.iter().filter_map(Value::as_object).flatten() {
        fields.entry(key).or_insert_with(|| field.clone());
    }
}

fn add(manifests: &mut Vec<Manifest>, file: &Arc<Path>, mut object: Value) -> Result<(), String> {
    let kind = field(&object, "/kind")?.ok_or("kind is not set")?;
    if kind.ends_with("List")
        && let Some(Value::Array(items)) = object.get_mut("items").map(Value::take)
    {
        return items.into_iter().try_for_each(|item| add(manifests, file, item));
    }

    let api_version = field(&object, "/apiVersion")?.ok_or("apiVersion is not set")?;
    let name = field(&object, "/metadata/name")?.ok_or("metadata.name is not set")?;
    let namespace = field(&object, "/metadata/namespace")?;
    if let Some(invalid) = api_version.splitn(2, '/').chain([&*name]).chain(namespace.as_deref()).find(is_unsafe) {
        return Err(format!("{invalid:?} is not a valid name"));
    }

    manifests.push(Manifest { file: file.clone(), api_version, kind, namespace, name, object });
    Ok(())
}

/// Returns a string field unless it is absent or empty.
fn field(object: &Value, pointer: &str) -> Result<Option<String>, String> {
    match object.pointer(pointer) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        Some(_) => Err(format!("{} must be a string", pointer[1..].replace('/', "."))),
    }
}

fn is_unsafe(segment: &&str) -> bool {
    matches!(*segment, "" | "." | "..") || segment.contains(['/', '%', '?', '#'])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(name: &str, text: &str) -> Result<Vec<Manifest>, String> {
        file(Path::new(name), text)
    }

    fn object(name: &str) -> String {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}).to_string()
    }

    #[test]
    fn documents_and_lists_are_flattened_in_order() {
        let [a, b, c] = ["a", "b", "c"].map(object);
        let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{b}, {c}]}}"#);
        let yaml = format!("# comment\n---\n{a}\n--- # empty\n---\n{list}\n---");

        for (name, text) in [("f.yaml", yaml), ("f.json", format!("{a}\n{list}"))] {
            let names: Vec<_> = parse(name, &text).unwrap().into_iter().map(|manifest| manifest.name).collect();
            assert_eq!(names, ["a", "b", "c"]);
        }
    }

    #[test]
    fn merge_keys_and_octal_modes_are_read_as_kubectl_reads_them() {
        let text = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: p\n  labels: &labels {a: x, mode: '0644'}\n  \
            annotations: {<<: *labels, a: z}\nspec:\n  volumes: [{secret: {defaultMode: 0440}}]\n";
        let pod = parse("f.yaml", text).unwrap().remove(0).object;
        assert_eq!(pod["metadata"]["annotations"], json!({"a": "z", "mode": "0644"}));
        assert_eq!(pod["spec"]["volumes"][0]["secret"]["defaultMode"], 0o440);
    }

    #[test]
    fn one_invalid_document_fails_the_file() {
        let valid = object("a");
        for (text, expected) in [
            (format!("{valid}\n---\n{{a: ["), "document 2: error converting YAML"),
            (format!("{valid}\n---\napiVersion: v1\nkind: Conf"), "document 2: metadata.name is not set"),
            (object("a/status"), "\"a/status\" is not a valid name"),
            (valid.replace("\"v1\"", "\"../v1\""), "\"..\" is not a valid name"),
            (valid.replace("\"a\"", "7"), "metadata.name must be a string"),
            ("text".to_owned(), "kind is not set"),
            ("# only a comment\n".to_owned(), "it has no objects"),
        ] {
            let error = parse("f.yaml", &text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
