//! Updates of a Pod through the `ephemeralcontainers` and `resize` subresources.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    gotext,
    pod_resources::qos_class,
};
use serde_json::Value;

use super::{annotations, golang::EPHEMERAL_CONTAINER, restart_rules, update::is_mirror};
use crate::{
    diff,
    json::{copy_field, entries, field, list, non_null, text},
};

/// The resources that support in-place resize.
const RESIZABLE: &[&str] = &["cpu", "memory"];

/// Discards everything in the request except `ephemeralContainers`.
pub(crate) fn keep_all_but_ephemeral_containers(new: &mut Value, old: &Value) {
    let requested = new.get_mut("spec").and_then(|spec| spec.get_mut("ephemeralContainers")).map(Value::take);
    reset_to_stored(new, old);
    if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
        match requested {
            Some(containers) => spec.insert("ephemeralContainers".into(), containers),
            None => spec.remove("ephemeralContainers"),
        };
    }
}

/// Discards everything in the request except resources and resize policies, matching containers by name.
pub(crate) fn keep_all_but_resources(new: &mut Value, old: &Value) {
    let requested = new.get_mut("spec").map(Value::take).unwrap_or_default();
    reset_to_stored(new, old);
    let Some(spec) = new.get_mut("spec") else { return };
    copy_field(spec, &requested, "resources");

    for name in ["containers", "initContainers"] {
        for container in spec.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten() {
            let container_name = text(container, "name").to_owned();
            let Some(requested_container) =
                list(&requested, name).iter().find(|other| text(other, "name") == container_name)
            else {
                continue;
            };
            copy_field(container, requested_container, "resources");
            copy_field(container, requested_container, "resizePolicy");
        }
    }
}

/// Resets `new` to the stored Pod, but keeps the request's `resourceVersion` and `managedFields`.
fn reset_to_stored(new: &mut Value, old: &Value) {
    let metadata = new.get_mut("metadata").map(Value::take);
    *new = old.clone();
    if let Some(metadata) = metadata {
        for name in ["resourceVersion", "managedFields"] {
            copy_field(&mut new["metadata"], &metadata, name);
        }
    }
}

/// Returns an error if the Pod cannot have ephemeral containers.
pub(crate) fn ephemeral_containers_unsupported(old: &Value) -> Option<FieldError> {
    is_mirror(old).then(|| forbidden_without_path("static pods do not support ephemeral containers"))
}

/// Ephemeral containers can be added, but not changed or removed.
pub(crate) fn check_ephemeral_containers(errors: &mut ErrorList, new: &Value, old: &Value) {
    annotations::check_update(errors, new, old);
    let path = Path::new("spec").child("ephemeralContainers");
    let containers = list(field(new, "spec"), "ephemeralContainers");
    for before in list(field(old, "spec"), "ephemeralContainers") {
        let name = text(before, "name");
        let detail = match containers.iter().find(|container| text(container, "name") == name) {
            None => "may not be removed\n".to_owned(),
            Some(after) if after != before => {
                let [before, after] = [before, after].map(|container| EPHEMERAL_CONTAINER.render(container));
                format!("may not be changed\n{}", diff::diff_json(&before, &after))
            }
            Some(_) => continue,
        };
        let detail = format!("existing ephemeral containers {} {detail}", gotext::quote(name));
        errors.push(FieldError::forbidden(&path, detail));
    }
}

/// Returns an error if the Pod cannot be resized.
pub(crate) fn resize_unsupported(old: &Value) -> Option<FieldError> {
    let detail = if is_mirror(old) {
        "static pods cannot be resized"
    } else if text(field(field(old, "spec"), "os"), "name") == "windows" {
        "windows pods cannot be resized"
    } else {
        return None;
    };
    Some(forbidden_without_path(detail))
}

/// A resize may change only the CPU and memory of regular and sidecar containers or of the Pod, and must keep the QoS
/// class.
pub(crate) fn check_resize(errors: &mut ErrorList, new: &Value, old: &Value) {
    let path = Path::new("spec");
    let (spec, old_spec) = (field(new, "spec"), field(old, "spec"));
    let (before, after) = (qos_class(old_spec), qos_class(spec));
    if before != after {
        let rendered = text(field(new, "status"), "qosClass");
        errors.push(FieldError::invalid(&path, rendered, "Pod QOS Class may not change as a result of resizing"));
    }

    if !node_supports_resize(old) {
        errors.push(FieldError::forbidden(&path, "Pod running on node without support for resize"));
    }

    check_pod_level(errors, &path, field(spec, "resources"), field(old_spec, "resources"));
    let pairs = |name| list(spec, name).iter().zip(list(old_spec, name)).enumerate();
    for name in ["initContainers", "containers"] {
        for (index, (after, before)) in pairs(name) {
            if name == "containers" || restart_rules::is_sidecar(before) {
                let path = path.child(name).index(index).child("resources");
                check_removed(errors, &path, "resource", field(after, "resources"), field(before, "resources"));
            }
        }
    }

    let mut reject = |detail| errors.push(FieldError::forbidden(&path, detail));
    for (_, (after, before)) in pairs("containers") {
        if !differs_only_in_resizable(field(after, "resources"), field(before, "resources")) {
            reject("only cpu and memory resources are mutable");
        }
    }

    for (_, (after, before)) in pairs("initContainers") {
        if !restart_rules::is_sidecar(before) {
            if after != before {
                reject("resources for non-sidecar init containers are immutable");
            }
        } else if !differs_only_in_resizable(field(after, "resources"), field(before, "resources")) {
            reject("only cpu and memory resources for sidecar containers are mutable");
        }
    }
}

/// Validates a resize of Pod-level resources.
fn check_pod_level(errors: &mut ErrorList, path: &Path, after: &Value, before: &Value) {
    let resources = path.child("resources");
    if after.is_null() && !before.is_null() {
        errors.push(FieldError::forbidden(&resources, "pod-level resources cannot be removed"));
        return;
    }
    check_removed(errors, &resources, "pod-level resource", after, before);
    if !differs_only_in_resizable(after, before) {
        errors.push(FieldError::forbidden(path, "only cpu and memory resources are mutable at pod-level"));
    }
}

/// Requests and limits may change but cannot be removed.
fn check_removed(errors: &mut ErrorList, path: &Path, subject: &str, after: &Value, before: &Value) {
    for kind in ["requests", "limits"] {
        if entries(before, kind).any(|(name, _)| non_null(field(after, kind), name).is_none()) {
            errors.push(FieldError::forbidden(&path.child(kind), format!("{subject} {kind} cannot be removed")));
        }
    }
}

/// Whether two `ResourceRequirements` are equal except for CPU and memory.
fn differs_only_in_resizable(after: &Value, before: &Value) -> bool {
    let others = |resources, kind| entries(resources, kind).filter(|(name, _)| !RESIZABLE.contains(&name.as_str()));
    field(after, "claims") == field(before, "claims")
        && ["requests", "limits"].iter().all(|kind| others(after, kind).eq(others(before, kind)))
}

/// Whether the kubelet supports resize, which it shows by reporting a running container's `resources`. True if none is
/// running.
fn node_supports_resize(pod: &Value) -> bool {
    let statuses = list(field(pod, "status"), "containerStatuses");
    let running = statuses.iter().find(|status| non_null(field(status, "state"), "running").is_some());
    running.is_none_or(|status| non_null(status, "resources").is_some())
}

/// Returns a `Forbidden` error without a field path.
pub(super) fn forbidden_without_path(detail: &str) -> FieldError {
    let mut error = FieldError::forbidden(&Path::root(), detail);
    error.field.clear();
    error
}
