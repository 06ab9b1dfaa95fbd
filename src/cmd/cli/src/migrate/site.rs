//! The objects to check, from manifests or from a cluster.
//!
//! | Content | Treatment |
//! |---|---|
//! | Invalid YAML | A warning. The file's other documents are checked |
//! | An object without a namespace | Gets that of the nearest `kustomization.yaml`, else that of the Argo CD Application or Flux Kustomization for its directory, else `default` |
//! | Kustomize's `commonLabels`, and `labels` with `includeSelectors` | Added to the workloads and Services in and below its directory |
//! | An export of a cluster, recognized by `resourceVersion` | k3s's packaged components, and Pods and Jobs that a controller created, are left out. Invalid objects cause one `Exported` warning for the file |
//! | `${DOMAIN}` in a route | Replaced by the variable's name |
//! | Services and Secrets that routes name, but that are absent | Assumed to be valid, with a note. cert-manager's Certificates, SealedSecrets and ExternalSecrets count as Secrets. With Traefik, a password Secret that is absent or generated causes a warning |

use apimachinery::{
    json::{str_at, str_field},
    kinds::split_api_version,
    selectors::LabelSelector,
};
use serde::Serialize;
use serde_json::Value;

use super::report::Subject;

#[derive(Debug, Default)]
pub struct Site {
    pub objects: Vec<Object>,
    /// A Kustomization for each entry of `helmCharts`, with the entry as its `spec` and its directory as its file.
    pub kustomize_charts: Vec<Object>,
    pub skipped: Vec<Skipped>,
    /// Whether the objects are those of a cluster. Manifests lack what charts and operators create.
    pub is_cluster: bool,
}

/// A file with documents that are not plain manifests.
#[derive(Debug, Serialize)]
pub struct Skipped {
    pub file: String,
    pub reason: &'static str,
}

impl Skipped {
    pub const SOPS: &str = "SOPS";
}

#[derive(Debug)]
pub struct Object {
    pub id: Subject,
    pub group: String,
    /// A JSON object without `status`.
    pub value: Value,
    /// Whether its file is the output of an API server, as from `kubectl get -o yaml`.
    pub is_exported: bool,
}

impl Object {
    pub fn new(mut value: Value, file: String) -> Self {
        if let Some(fields) = value.as_object_mut() {
            fields.remove("status");
        }
        let id = Subject {
            kind: str_field(&value, "kind").to_owned(),
            namespace: str_at(&value, "/metadata/namespace").to_owned(),
            name: str_at(&value, "/metadata/name").to_owned(),
            file,
        };
        let (group, _) = split_api_version(str_field(&value, "apiVersion"));
        Self { id, group: group.to_owned(), value, is_exported: false }
    }

    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.id.kind == kind && self.group == group
    }

    pub fn spec(&self) -> &Value {
        &self.value["spec"]
    }

    /// Returns an annotation, or `""`.
    pub fn annotation(&self, key: &str) -> &str {
        str_field(&self.value["metadata"]["annotations"], key)
    }

    /// Whether the key of a label or an annotation contains `part`.
    pub fn has_metadata_key(&self, part: &str) -> bool {
        let maps = ["labels", "annotations"].into_iter().filter_map(|name| self.value["metadata"][name].as_object());
        maps.flatten().any(|(key, _)| key.contains(part))
    }

    /// Returns the `metadata` and `spec` of the Pods that this object stands for.
    pub fn pod_template(&self) -> Option<&Value> {
        let pointers = ["", "/spec/template", "/spec/jobTemplate/spec/template"];
        let mut templates = pointers.into_iter().filter_map(|pointer| self.value.pointer(pointer));
        templates.find(|template| template["spec"]["containers"].is_array())
    }
}

impl Site {
    pub fn all<'a>(&'a self, group: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Object> {
        self.objects.iter().filter(move |object| object.is(group, kind))
    }

    /// `namespace` is empty for a cluster-scoped object.
    pub fn find(&self, group: &str, kind: &str, namespace: &str, name: &str) -> Option<&Object> {
        self.objects
            .iter()
            .find(|object| object.id.name == name && object.id.namespace == namespace && object.is(group, kind))
    }

    /// Returns the first Pod template that a Service selects.
    pub fn selected_template(&self, service: &Object) -> Option<&Value> {
        let selector = LabelSelector::from_map(&service.spec()["selector"]);
        let neighbors = self.objects.iter().filter(|object| object.id.namespace == service.id.namespace);
        let mut templates = neighbors.filter_map(Object::pod_template);
        templates.find(|template| !selector.is_empty() && selector.matches_object(template))
    }

    /// Returns a Namespace with the labels that it has in a cluster.
    pub fn namespace(&self, name: &str) -> Value {
        let declared = self.find("", "Namespace", "", name);
        let labels = declared.and_then(|namespace| namespace.value["metadata"]["labels"].as_object());
        let mut labels = labels.cloned().unwrap_or_default();
        labels.insert("kubernetes.io/metadata.name".to_owned(), name.into());
        serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
    }
}
