//! Applies the namespaces and labels that Kustomize, Argo CD and Flux would give to the objects in files.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

use apimachinery::{
    json::{array_field, str_at, str_field},
    meta,
    structured::merge,
};
use serde_json::{Map, Value, json};

use super::site::Object;

/// Returns the labels that a kustomization adds to selectors and Pod templates.
pub fn selector_labels(kustomization: &Value) -> Map<String, Value> {
    let entries = array_field(kustomization, "labels").iter().filter(|entry| entry["includeSelectors"] == true);
    let maps = entries.map(|entry| &entry["pairs"]).chain([&kustomization["commonLabels"]]);
    maps.filter_map(Value::as_object).flatten().map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Adds [`selector_labels`] to a workload or a Service.
pub fn add_labels(object: &mut Object, labels: &Map<String, Value>) {
    let template = json!({"metadata": {"labels": labels}});
    let spec = match (object.group.as_str(), object.id.kind.as_str()) {
        _ if labels.is_empty() => return,
        ("apps", _) => json!({"selector": {"matchLabels": labels}, "template": template}),
        ("", "Service") => json!({"selector": labels}),
        _ => return,
    };
    object.value = merge(None, &object.value, &json!({"spec": spec}));
}

/// Replaces each empty `metadata.namespace` with the target namespace of the file's nearest directory that has one, or `default`.
pub fn set_default_namespaces(objects: &mut [Object]) {
    let targets: Vec<(PathBuf, String)> = objects.iter().flat_map(target_namespaces).collect();
    for object in objects.iter_mut().filter(|object| object.value["metadata"]["namespace"] == "") {
        let file = fs::canonicalize(&object.id.file).unwrap_or_default();
        // The root of the repository is unknown, so paths match by their ends.
        let target = file.ancestors().find_map(|dir| targets.iter().find(|(path, _)| dir.ends_with(path)));
        let namespace = target.map_or("default", |(_, namespace)| namespace);
        meta::set(&mut object.value, "namespace", namespace);
        namespace.clone_into(&mut object.id.namespace);
    }
}

/// Returns the directories of an Argo CD Application or a Flux Kustomization, each with its namespace.
fn target_namespaces(object: &Object) -> Vec<(PathBuf, String)> {
    let spec = object.spec();
    let namespace = match (object.group.as_str(), object.id.kind.as_str()) {
        ("argoproj.io", "Application") => str_at(spec, "/destination/namespace"),
        ("kustomize.toolkit.fluxcd.io", "Kustomization") => str_field(spec, "targetNamespace"),
        _ => return Vec::new(),
    };

    let sources = array_field(spec, "sources").iter().chain([&spec["source"], spec]);
    let paths = sources.map(|source| {
        let components = Path::new(str_field(source, "path")).components();
        components.filter(|component| matches!(component, Component::Normal(_))).collect::<PathBuf>()
    });
    let paths = paths.filter(|path| !path.as_os_str().is_empty() && !namespace.is_empty());
    paths.map(|path| (path, namespace.to_owned())).collect()
}
