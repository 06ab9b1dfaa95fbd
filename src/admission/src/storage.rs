//! The `DefaultStorageClass`, `StorageObjectInUseProtection` and `PersistentVolumeClaimResize` plugins: default the
//! class of a PVC, add the protection finalizers, and restrict PVC expansion.

use std::sync::Arc;

use apimachinery::{json::str_at, quantity::Quantity, status::Status};
use auth::ObjectReader;
use serde_json::{Value, json};

use crate::{Operation, Request};

const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// Returns the newest class that has one of `annotations` set to `"true"`. Ties go to the first by name.
pub(crate) fn default_class(objects: Vec<Arc<Value>>, annotations: &[&str]) -> Option<Arc<Value>> {
    let is_default =
        |object: &Arc<Value>| annotations.iter().any(|key| object["metadata"]["annotations"][*key] == "true");
    let mut defaults: Vec<Arc<Value>> = objects.into_iter().filter(is_default).collect();
    defaults.sort_by(|left, right| {
        let key = |object: &Value| str_at(object, "/metadata/creationTimestamp").to_owned();
        key(right).cmp(&key(left)).then_with(|| str_at(left, "/metadata/name").cmp(str_at(right, "/metadata/name")))
    });
    defaults.into_iter().next()
}

/// Sets the default StorageClass on a new PVC, and adds the in-use protection finalizer to a new PVC, PV or
/// VolumeAttributesClass.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    if request.operation != Operation::Create || !request.subresource.is_empty() {
        return;
    }

    let finalizer = match (request.group, request.resource) {
        ("", "persistentvolumeclaims") => "kubernetes.io/pvc-protection",
        ("", "persistentvolumes") => "kubernetes.io/pv-protection",
        ("storage.k8s.io", "volumeattributesclasses") => "kubernetes.io/vac-protection",
        _ => return,
    };

    let is_claim = request.resource == "persistentvolumeclaims";
    let Some(object) = request.object.as_deref_mut() else { return };
    let annotated = !object["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"].is_null();
    let needs_class = !annotated && object["spec"].is_object() && object["spec"]["storageClassName"].is_null();
    if is_claim
        && needs_class
        && let Some(class) =
            default_class(reader.list("storage.k8s.io", "storageclasses", None), &DEFAULT_CLASS_ANNOTATIONS)
    {
        object["spec"]["storageClassName"] = class["metadata"]["name"].clone();
    }

    let metadata = &mut object["metadata"];
    if !metadata.is_object() {
        return;
    }

    match metadata["finalizers"].as_array_mut() {
        Some(finalizers) if finalizers.iter().any(|existing| existing == finalizer) => {}
        Some(finalizers) => finalizers.push(finalizer.into()),
        None => metadata["finalizers"] = json!([finalizer]),
    }
}

/// Rejects the expansion of a PVC that is unbound or whose StorageClass does not allow it.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    let is_update = request.operation == Operation::Update && request.subresource.is_empty();
    if !is_update || (request.group, request.resource) != ("", "persistentvolumeclaims") {
        return Ok(());
    }

    let (Some(new), Some(old)) = (request.object.as_deref(), request.old) else { return Ok(()) };
    let size = |claim: &Value| {
        claim.pointer("/spec/resources/requests/storage").and_then(|size| Quantity::from_json(size).ok())
    };
    let (Some(new_size), Some(old_size)) = (size(new), size(old)) else { return Ok(()) };
    if new_size <= old_size {
        return Ok(());
    }
    if str_at(old, "/status/phase") != "Bound" {
        return Err(request.forbidden("Only bound persistent volume claims can be expanded"));
    }

    let class = reader.get("storage.k8s.io", "storageclasses", "", str_at(new, "/spec/storageClassName"));
    if class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
        return Ok(());
    }
    Err(request.forbidden(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_default_class_wins() {
        let class = |name: &str, created: &str, default: &str| {
            Arc::new(json!({"metadata": {"name": name, "creationTimestamp": created,
                "annotations": {"storageclass.kubernetes.io/is-default-class": default}}}))
        };
        let classes = vec![
            class("a", "2026-01-01T00:00:00Z", "true"),
            class("c", "2026-01-02T00:00:00Z", "true"),
            class("b", "2026-01-02T00:00:00Z", "true"),
            class("d", "2026-01-03T00:00:00Z", "false"),
        ];
        assert_eq!(default_class(classes, &DEFAULT_CLASS_ANNOTATIONS).unwrap()["metadata"]["name"], "b");
    }
}
