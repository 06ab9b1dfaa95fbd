//! Selects the objects that are missing from a pass but must not be pruned, because their file is still there or they
//! hold data.

use std::path::Path;

use kube::api::DynamicObject;
use manifest_file::Manifest;

use crate::inventory::{Entry, FileId, ObjectId};

/// The files and manifests that a pass did not apply completely.
#[derive(Default)]
pub struct Retention {
    files: Vec<FileId>,
    /// The namespace and name of each manifest of an unknown kind.
    unresolved: Vec<(Option<String>, String)>,
}

impl Retention {
    /// Retains the objects that `file` had last.
    pub fn add_file(&mut self, file: &Path) {
        self.files.push(FileId::of(file));
    }

    /// Retains the objects of the file of a manifest whose kind is unknown, and any object with its name. That may have
    /// moved here from another file, with a mistake in its `apiVersion` or `kind`.
    pub fn add_unresolved(&mut self, manifest: &Manifest) {
        self.add_file(&manifest.file);
        self.unresolved.push((manifest.namespace.clone(), manifest.name.clone()));
    }

    pub fn retains(&self, id: &ObjectId, entry: &Entry) -> bool {
        let is_in_file = entry.file.as_ref().map_or(!self.files.is_empty(), |file| self.files.contains(file));
        let has_name = |(namespace, name): &(Option<String>, String)| {
            *name == id.name && ["", namespace.as_deref().unwrap_or("default")].contains(&id.namespace.as_str())
        };
        is_in_file || self.unresolved.iter().any(has_name)
    }
}

/// Whether deleting `object` can delete data. An operator may do that for any custom resource.
pub fn holds_data(object: &DynamicObject) -> bool {
    let Some(types) = &object.types else { return true };
    let group = types.api_version.split_once('/').map_or("", |(group, _version)| group);
    match types.kind.as_str() {
        _ if group.contains('.') && !group.ends_with(".k8s.io") => true,
        "Namespace" | "CustomResourceDefinition" | "PersistentVolume" | "PersistentVolumeClaim" => true,
        "StatefulSet" => object.data["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] == "Delete",
        _ => group.ends_with("snapshot.storage.k8s.io"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volumes_their_owners_and_custom_resources_hold_data() {
        let deleting = json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}});
        for (api_version, kind, spec, expected) in [
            ("v1", "Namespace", json!({}), true),
            ("v1", "PersistentVolumeClaim", json!({}), true),
            ("apps/v1", "StatefulSet", deleting, true),
            ("snapshot.storage.k8s.io/v1", "VolumeSnapshot", json!({}), true),
            ("postgresql.example.com/v1", "Cluster", json!({}), true),
            ("apps/v1", "StatefulSet", json!({}), false),
            ("v1", "ConfigMap", json!({}), false),
            ("networking.k8s.io/v1", "Ingress", json!({}), false),
        ] {
            let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {}, "spec": spec});
            assert_eq!(holds_data(&serde_json::from_value(object).unwrap()), expected, "{kind}");
        }
    }

    #[test]
    fn unknown_kind_retains_its_file_its_namesakes_and_objects_of_unknown_origin() {
        let text = "{apiVersion: apps/v2, kind: Deployment, metadata: {name: web, namespace: shop}}";
        let mut retention = Retention::default();
        retention.add_unresolved(&manifest_file::parse(Path::new("a.yaml"), text).unwrap()[0]);

        for (namespace, name, file, expected) in [
            ("shop", "other", Some("a.yaml"), true),
            ("shop", "other", Some("b.yaml"), false),
            ("shop", "other", None, true),
            ("shop", "web", Some("b.yaml"), true),
            ("default", "web", Some("b.yaml"), false),
        ] {
            let [group, resource, namespace, name] = ["apps", "deployments", namespace, name].map(str::to_owned);
            let id = ObjectId { group, resource, namespace, name };
            let entry = Entry { version: "v1".to_owned(), digest: None, file: file.map(|it| FileId::of(it.as_ref())) };
            assert_eq!(retention.retains(&id, &entry), expected, "{id} in {file:?}");
            assert!(!Retention::default().retains(&id, &entry));
        }
    }
}
