//! Validation of a Pod's `containers`, `initContainers` and `ephemeralContainers`.

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::{container, ports, probe, restart_rules, spec::PodContext};
use crate::json::{list, non_null, text};

/// Container fields that ephemeral containers may not set, in Go declaration order.
const FORBIDDEN_IN_EPHEMERAL: &[&str] = &[
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

/// Validates `spec.containers`.
pub(crate) fn check_regular(errors: &mut ErrorList, path: &Path, containers: &[Value], pod_context: &PodContext<'_>) {
    if containers.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }

    let mut names = HashSet::new();
    for (index, container) in containers.iter().enumerate() {
        let path = path.index(index);
        container::check(errors, &path, container, pod_context);
        let name = text(container, "name");
        if !names.insert(name) {
            errors.push(FieldError::duplicate(&path.child("name"), name));
        }
        check_hooks_and_probes(errors, &path, container, pod_context);
        restart_rules::check_container(errors, &path, container, false);
    }
    ports::check_host_port_conflicts(errors, path, containers.iter().enumerate());
}

/// Validates `spec.initContainers`.
pub(crate) fn check_init(errors: &mut ErrorList, path: &Path, spec: &Value, pod_context: &PodContext<'_>) {
    let mut names: HashSet<_> = list(spec, "containers").iter().map(|container| text(container, "name")).collect();
    for (index, container) in list(spec, "initContainers").iter().enumerate() {
        let field_path = path.index(index);
        container::check(errors, &field_path, container, pod_context);
        restart_rules::check_container(errors, &field_path, container, true);
        let name = text(container, "name");
        if names.contains(name) {
            errors.push(FieldError::duplicate(&field_path.child("name"), name));
        } else if !name.is_empty() {
            names.insert(name);
        }

        // Init containers run sequentially, so host ports conflict only within one container.
        ports::check_host_port_conflicts(errors, path, [(index, container)]);
        if restart_rules::is_sidecar(container) {
            check_hooks_and_probes(errors, &field_path, container, pod_context);
            continue;
        }

        for name in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
            if non_null(container, name).is_some() {
                let detail = "may not be set for init containers without restartPolicy=Always";
                errors.push(FieldError::forbidden(&field_path.child(name), detail));
            }
        }
    }
}

/// Validates lifecycle hooks and probes, which only regular and sidecar containers may have.
fn check_hooks_and_probes(errors: &mut ErrorList, path: &Path, container: &Value, pod_context: &PodContext<'_>) {
    probe::check_lifecycle(errors, path, container, pod_context.grace_seconds);
    for name in probe::PROBES {
        probe::check(errors, path, container, name);
    }
}

/// Validates `spec.ephemeralContainers`.
pub(crate) fn check_ephemeral(errors: &mut ErrorList, path: &Path, spec: &Value, pod_context: &PodContext<'_>) {
    let names = |list_name| list(spec, list_name).iter().map(|container| text(container, "name"));
    let others: HashSet<_> = names("containers").chain(names("initContainers")).collect();
    let mut all = others.clone();
    for (index, container) in list(spec, "ephemeralContainers").iter().enumerate() {
        let field_path = path.index(index);
        container::check(errors, &field_path, container, pod_context);
        check_image(errors, &field_path, container);
        let name = text(container, "name");
        if !all.insert(name) {
            errors.push(FieldError::duplicate(&field_path.child("name"), name));
        }

        let target = text(container, "targetContainerName");
        if !target.is_empty() && !others.contains(target) {
            errors.push(FieldError::not_found(&field_path.child("targetContainerName"), target));
        }

        for name in FORBIDDEN_IN_EPHEMERAL {
            // In Go an empty struct is the zero value, but an empty slice is not.
            let is_set =
                non_null(container, name).is_some_and(|value| *name != "resources" || *value != serde_json::json!({}));
            if is_set {
                errors.push(FieldError::forbidden(&field_path.child(name), "cannot be set for an Ephemeral Container"));
            }
        }

        for (index, mount) in list(container, "volumeMounts").iter().enumerate() {
            for name in ["subPath", "subPathExpr"] {
                if !text(mount, name).is_empty() {
                    let path = field_path.child("volumeMounts").index(index).child(name);
                    errors.push(FieldError::forbidden(&path, "cannot be set for an Ephemeral Container"));
                }
            }
        }
    }
}

/// Rejects whitespace around image names. This applies to Pods but not to templates.
pub(crate) fn check_images(errors: &mut ErrorList, path: &Path, containers: &[Value]) {
    for (index, container) in containers.iter().enumerate() {
        check_image(errors, &path.index(index), container);
    }
}

fn check_image(errors: &mut ErrorList, path: &Path, container: &Value) {
    let image = text(container, "image");
    if image.trim() != image {
        errors.push(FieldError::invalid(&path.child("image"), image, "must not have leading or trailing whitespace"));
    }
}
