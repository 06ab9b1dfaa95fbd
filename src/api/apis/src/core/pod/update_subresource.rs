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
    json::{copy_field, entries, field, index_by, list, non_null, text},
};

/// The resources that support in-place resize.
const RESIZABLE: &[&str] = &["cpu", "memory"];

/// The container lists that support in-place resize.
const RESIZABLE_CONTAINERS: [&str; 2] = ["containers", "initContainers"];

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

/// Discards everything in the request except resources and resize policies. A container list with other names than the
/// stored one is kept, so that validation rejects it.
pub(crate) fn keep_all_but_resources(new: &mut Value, old: &Value) {
    let requested = new.get_mut("spec").map(Value::take).unwrap_or_default();
    reset_to_stored(new, old);
    let Some(spec) = new.get_mut("spec") else { return };
    copy_field(spec, &requested, "resources");

    for name in RESIZABLE_CONTAINERS {
        if !container_names(spec, name).eq(container_names(&requested, name)) {
            copy_field(spec, &requested, name);
            continue;
        }

        let containers = spec.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, requested_container) in containers.zip(list(&requested, name)) {
            copy_field(container, requested_container, "resources");
            copy_field(container, requested_container, "resizePolicy");
        }
    }
}

fn container_names<'a>(spec: &'a Value, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    list(spec, name).iter().map(|container| text(container, "name"))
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
    let containers = index_by(list(field(new, "spec"), "ephemeralContainers"), "name");
    for before in list(field(old, "spec"), "ephemeralContainers") {
        let name = text(before, "name");
        let detail = match containers.get(name).copied() {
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

/// A resize may change only the CPU and memory of the containers or of the Pod, and must keep the QoS class.
pub(crate) fn check_resize(errors: &mut ErrorList, new: &Value, old: &Value) {
    let path = Path::new("spec");
    let spec = field(new, "spec");
    let old_spec = field(old, "spec");
    let before = qos_class(old_spec);
    let after = qos_class(spec);
    if before != after {
        let rendered = text(field(new, "status"), "qosClass");
        errors.push(FieldError::invalid(&path, rendered, "Pod QOS Class may not change as a result of resizing"));
    }

    if !node_supports_resize(old) {
        errors.push(FieldError::forbidden(&path, "Pod running on node without support for resize"));
    }

    check_pod_level(errors, &path, field(spec, "resources"), field(old_spec, "resources"));
    if !check_container_order(errors, &path, spec, old_spec) {
        return;
    }

    let pairs = |name| list(spec, name).iter().zip(list(old_spec, name)).enumerate();
    for name in ["initContainers", "containers"] {
        for (index, (after, before)) in pairs(name) {
            let path = path.child(name).index(index).child("resources");
            check_removed(errors, &path, "resource", field(after, "resources"), field(before, "resources"));
        }
    }

    for (_, (after, before)) in pairs("containers") {
        if !is_only_resized(after, before) {
            errors.push(FieldError::forbidden(&path, "only cpu and memory resources are mutable"));
        }
    }

    for (index, (after, before)) in pairs("initContainers") {
        let path = path.child("initContainers").index(index);
        if !is_only_resized(after, before) {
            let detail = "only cpu and memory resources for init or sidecar containers are mutable";
            errors.push(FieldError::forbidden(&path, detail));
        }

        if after != before && restarting_policies(after).next().is_some() {
            let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
            errors.push(FieldError::forbidden(&path, detail));
        }
    }
}

/// Rejects the resize policy `RestartContainer` in the non-sidecar init containers of a new Pod. Existing Pods keep it,
/// and [`check_resize`] rejects a resize of such a container.
pub(crate) fn check_init_resize_policies(errors: &mut ErrorList, path: &Path, containers: &[Value]) {
    for (index, container) in containers.iter().enumerate() {
        for policy in restarting_policies(container) {
            let path = path.index(index).child("resizePolicy").index(policy).child("restartPolicy");
            let detail = "must not be set to 'RestartContainer' for non-sidecar initContainers";
            errors.push(FieldError::invalid(&path, "RestartContainer", detail));
        }
    }
}

/// Returns the indexes of the `RestartContainer` resize policies of an init container, unless it is a sidecar.
fn restarting_policies(container: &Value) -> impl Iterator<Item = usize> {
    let policies = if restart_rules::is_sidecar(container) { &[] } else { list(container, "resizePolicy") };
    (0..policies.len()).filter(move |index| text(&policies[*index], "restartPolicy") == "RestartContainer")
}

/// Rejects added, removed, renamed and reordered containers. Returns whether validation should continue.
fn check_container_order(errors: &mut ErrorList, path: &Path, spec: &Value, old_spec: &Value) -> bool {
    let mut is_unchanged = true;
    for name in RESIZABLE_CONTAINERS {
        let path = path.child(name);
        if list(spec, name).len() != list(old_spec, name).len() {
            errors.push(FieldError::forbidden(&path, format!("{name} may not be added or removed on resize")));
            is_unchanged = false;
            continue;
        }

        for (index, (after, before)) in container_names(spec, name).zip(container_names(old_spec, name)).enumerate() {
            if after != before {
                let detail = format!("{name} may not be renamed or reordered on resize");
                errors.push(FieldError::forbidden(&path.index(index).child("name"), detail));
                is_unchanged = false;
            }
        }
    }
    is_unchanged
}

/// Whether a container is unchanged except for its CPU and memory.
fn is_only_resized(after: &Value, before: &Value) -> bool {
    list(after, "resizePolicy") == list(before, "resizePolicy")
        && differs_only_in_resizable(field(after, "resources"), field(before, "resources"))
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
