//! Splits a manifest file into objects, as kubectl does.

#![forbid(unsafe_code)]

mod convert;
pub mod directory;
#[cfg(test)]
mod fuzz;

use std::{path::Path, sync::Arc};

use serde_json::Value;

use self::convert::Scalars;

/// The metadata of an exported object that server-side apply would take as a precondition, or reject.
const EXPORTED_METADATA: [&str; 3] = ["uid", "resourceVersion", "managedFields"];

/// One object of a file. Its fields are safe to use in a URL path.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "they are those of the object")]
pub struct Manifest {
    pub file: Arc<Path>,
    pub api_version: String,
    pub kind: String,
    pub namespace: Option<String>,
    pub name: String,
    pub object: Value,
    /// The object with scalars such as `yes` and `0755` as strings, if that differs. It is applied if `object` is invalid,
    /// as for `value: yes` in a container's environment.
    pub fallback: Option<Value>,
}

/// The reason that a file is invalid.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum ParseError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("document {number}: {source}")]
    Document { number: usize, source: DocumentError },
}

/// The reason that one document of a file is invalid. Fields are identified by JSON pointers.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum DocumentError {
    #[error("error converting YAML to JSON: {0}")]
    Yaml(#[from] yaml::Error),
    #[error("{} is not set", field_path(.0))]
    Missing(&'static str),
    #[error("{} must be a string", field_path(.0))]
    NotAString(&'static str),
    #[error("{0:?} is not a valid name")]
    InvalidName(String),
}

/// Parses YAML documents or a stream of JSON objects, and flattens lists.
///
/// # Errors
/// Fails if any object is invalid.
pub fn parse(path: &Path, text: &str) -> Result<Vec<Manifest>, ParseError> {
    // As in kubectl, the content decides. YAML in flow style also starts with a brace.
    if text.trim_start().starts_with('{') {
        match serde_json::Deserializer::from_str(text).into_iter().collect::<Result<Vec<Value>, _>>() {
            Ok(documents) => return objects(path, documents.into_iter().map(Ok)),
            Err(error) if path.extension().is_some_and(|extension| extension == "json") => {
                return yaml_file(path, text).map_err(|_| error.into());
            }
            Err(_) => {}
        }
    }
    yaml_file(path, text)
}

/// The result of [`read_documents`].
#[derive(Debug, Default)]
pub struct Documents {
    /// The objects, with lists flattened.
    pub objects: Vec<Value>,
    /// The number of documents that are neither YAML nor JSON.
    pub malformed: usize,
    /// The number of documents that are not objects with a kind and a name.
    pub other: usize,
}

/// Parses a file as the manifests directory does, but continues past invalid documents.
pub fn read_documents(path: &Path, text: &str) -> Documents {
    let mut documents = Documents::default();
    for document in split_yaml(text) {
        match parse(path, document) {
            Ok(manifests) => documents.objects.extend(manifests.into_iter().map(|manifest| manifest.object)),
            Err(ParseError::Json(_) | ParseError::Document { source: DocumentError::Yaml(_), .. }) => {
                documents.malformed += 1;
            }
            Err(ParseError::Document { .. }) => documents.other += 1,
        }
    }
    documents
}

fn yaml_file(path: &Path, text: &str) -> Result<Vec<Manifest>, ParseError> {
    let read =
        |scalars| objects(path, split_yaml(text).into_iter().map(|document| convert::to_json(document, scalars)));
    let as_strings = read(Scalars::Strings)?;
    // This fails for a name such as `no`.
    let Ok(mut manifests) = read(Scalars::Yaml11) else { return Ok(as_strings) };

    for (manifest, other) in manifests.iter_mut().zip(as_strings) {
        manifest.fallback = Some(other.object).filter(|other| *other != manifest.object);
    }
    Ok(manifests)
}

/// Returns the objects of the documents that are not empty.
fn objects(
    path: &Path,
    documents: impl Iterator<Item = Result<Value, yaml::Error>>,
) -> Result<Vec<Manifest>, ParseError> {
    let file = Arc::from(path);
    let mut manifests = Vec::new();
    for (document, number) in documents.filter(|document| !matches!(document, Ok(Value::Null))).zip(1..) {
        let added = document.map_err(DocumentError::from).and_then(|document| add(&mut manifests, &file, document));
        added.map_err(|source| ParseError::Document { number, source })?;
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

fn add(manifests: &mut Vec<Manifest>, file: &Arc<Path>, mut object: Value) -> Result<(), DocumentError> {
    let kind = required_field(&object, "/kind")?;
    if let Some(item_kind) = kind.strip_suffix("List")
        && let Some(items) = take_items(&mut object, item_kind)
    {
        return items.into_iter().try_for_each(|item| add(manifests, file, item));
    }

    let api_version = required_field(&object, "/apiVersion")?;
    let name = required_field(&object, "/metadata/name")?;
    let namespace = field(&object, "/metadata/namespace")?;
    if let Some(invalid) = api_version.splitn(2, '/').chain([&*name]).chain(namespace.as_deref()).find(is_unsafe) {
        return Err(DocumentError::InvalidName(invalid.to_owned()));
    }

    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|field, _| !EXPORTED_METADATA.contains(&field.as_str()));
    }
    manifests.push(Manifest { file: file.clone(), api_version, kind, namespace, name, object, fallback: None });
    Ok(())
}

/// Returns the items of a list, or `None` for an object whose kind merely ends in `List`. The items of a typed list,
/// such as a `PodList`, may omit their type.
fn take_items(list: &mut Value, item_kind: &str) -> Option<Vec<Value>> {
    let mut items = match list.get_mut("items") {
        Some(Value::Array(items)) => std::mem::take(items),
        Some(Value::Null) => Vec::new(),
        None if item_kind.is_empty() => Vec::new(),
        _ => return None,
    };

    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("kind").or_insert_with(|| item_kind.into());
        item.entry("apiVersion").or_insert_with(|| list["apiVersion"].clone());
    }
    Some(items)
}

/// Returns a string field unless it is absent or empty.
fn field(object: &Value, pointer: &'static str) -> Result<Option<String>, DocumentError> {
    match object.pointer(pointer) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        Some(_) => Err(DocumentError::NotAString(pointer)),
    }
}

fn required_field(object: &Value, pointer: &'static str) -> Result<String, DocumentError> {
    field(object, pointer)?.ok_or(DocumentError::Missing(pointer))
}

/// Converts a JSON pointer to Kubernetes' dotted notation.
fn field_path(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

fn is_unsafe(segment: &&str) -> bool {
    matches!(*segment, "" | "." | "..") || segment.contains(['/', '%', '?', '#'])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(name: &str, text: &str) -> Result<Vec<Manifest>, ParseError> {
        super::parse(Path::new(name), text)
    }

    fn object(name: &str) -> String {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}).to_string()
    }

    #[test]
    fn documents_and_lists_are_flattened_in_order() {
        let [a, b, c] = ["a", "b", "c"].map(object);
        let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{b}, {c}]}}"#);
        let yaml = format!("# comment\n---\n{a}\n--- # empty\n---\n{list}\n---");

        let stream = format!("{a}\n{list}");
        let untyped = json!(["a", "b", "c"].map(|name| json!({"metadata": {"name": name}})));
        let typed = json!({"apiVersion": "v1", "kind": "ConfigMapList", "items": untyped}).to_string();

        for (name, text) in
            [("f.yaml", &yaml), ("f.json", &yaml), ("f.json", &stream), ("f.yaml", &stream), ("f.json", &typed)]
        {
            let names: Vec<_> = parse(name, text).unwrap().into_iter().map(|manifest| manifest.name).collect();
            assert_eq!(names, ["a", "b", "c"]);
        }
    }

    #[test]
    fn file_may_have_no_objects() {
        for text in
            ["# comment\n", "---\n# Source: a\n---\n...\n", "null", "kind: List\nitems: []", "kind: PodList\nitems:"]
        {
            assert!(parse("f.yaml", text).unwrap().is_empty(), "{text}");
        }
    }

    #[test]
    fn exported_object_loses_its_preconditions() {
        let text =
            "{apiVersion: v1, kind: Secret, metadata: {name: a, uid: u, resourceVersion: '1', managedFields: []}}";
        assert_eq!(parse("f.yaml", text).unwrap()[0].object["metadata"], json!({"name": "a"}));
    }

    #[test]
    fn ambiguous_scalars_have_strings_as_their_fallback() {
        let text = "{apiVersion: v1, kind: Secret, metadata: {name: a}, immutable: yes}";
        let secret = parse("f.yaml", text).unwrap().remove(0);
        assert_eq!(
            [&secret.object["immutable"], &secret.fallback.unwrap()["immutable"]],
            [&json!(true), &json!("yes")]
        );
        assert_eq!(parse("f.yaml", &text.replace("name: a", "name: no")).unwrap()[0].name, "no");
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
        ] {
            let error = parse("f.yaml", &text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
