//! Validation of well-known Pod annotations, including the AppArmor and seccomp annotations that fields have replaced.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::{Map, Value, json};

use super::{CONTAINERS, security, volume::check_descending_path};
use crate::json::{field, for_each_item, has, list, non_null, object_at, set, text, with_field};

/// Marks the mirror Pod of a static Pod.
pub(super) const MIRROR: &str = "kubernetes.io/config.mirror";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Validates the annotations at `path` against the Pod spec.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, annotations: &Value, spec: &Value) {
    if let Some(value) = non_null(annotations, MIRROR).and_then(Value::as_str)
        && text(spec, "nodeName").is_empty()
    {
        let detail = "must set spec.nodeName if mirror pod annotation is set";
        errors.push(FieldError::invalid(&path.key(MIRROR), value, detail));
    }

    if let Some(cost) = non_null(annotations, DELETION_COST).and_then(Value::as_str)
        && !is_deletion_cost(cost)
    {
        errors.push(FieldError::invalid(&path.key(DELETION_COST), cost, "must be a 32bit integer"));
    }

    for (key, value) in annotations.as_object().into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        if key == SECCOMP || key.starts_with(SECCOMP_CONTAINER) {
            check_seccomp(errors, &path.child(key), value);
        }

        let Some(container) = key.strip_prefix(APP_ARMOR) else { continue };
        if !CONTAINERS.iter().any(|name| list(spec, name).iter().any(|candidate| text(candidate, "name") == container))
        {
            errors.push(FieldError::invalid(&path.key(key), container, "container not found"));
        }

        let is_valid = matches!(value, "" | "runtime/default" | "unconfined") || value.starts_with("localhost/");
        if !is_valid {
            let detail = format!("invalid AppArmor profile name: {}", apimachinery::gotext::quote(value));
            errors.push(FieldError::invalid(&path.key(key), value, detail));
        }
    }
}

/// Whether `text` is a 32-bit integer without a plus sign or leading zeros.
fn is_deletion_cost(text: &str) -> bool {
    let is_canonical =
        text == "0" || text.starts_with('-') || text.starts_with(|first: char| matches!(first, '1'..='9'));
    is_canonical && text.parse::<i32>().is_ok()
}

/// Copies a new Pod's AppArmor annotations to the `appArmorProfile` fields of its containers.
pub(crate) fn migrate_app_armor(pod: &mut Value, warnings: &mut Vec<String>) {
    let annotations = field(field(pod, "metadata"), "annotations");
    let profiles: Map<String, Value> = annotations
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.strip_prefix(APP_ARMOR)?.to_owned(), app_armor_field(value.as_str()?))))
        .collect();
    if profiles.is_empty() || text(field(field(pod, "spec"), "os"), "name") == "windows" {
        return;
    }

    let pod_profile = field(field(field(pod, "spec"), "securityContext"), "appArmorProfile").clone();
    with_field(pod, "spec", |spec| {
        for name in CONTAINERS {
            for_each_item(spec, name, |container| {
                let container_name = text(container, "name").to_owned();
                let Some(profile) = profiles.get(&container_name) else { return };
                if has(field(container, "securityContext"), "appArmorProfile") {
                    return;
                }

                if !profile.is_null() {
                    if *profile == pod_profile {
                        return;
                    }
                    if let Some(context) = object_at(container, "securityContext") {
                        set(context, "appArmorProfile", profile.clone());
                    }
                }

                let annotation_path =
                    Path::new("metadata").child("annotations").key(&format!("{APP_ARMOR}{container_name}"));
                warnings.push(format!("{annotation_path}: {}", super::warnings::APP_ARMOR));
            });
        }
    });
}

/// Converts an AppArmor annotation value to the equivalent field, or to `null` if it is invalid.
fn app_armor_field(profile: &str) -> Value {
    let field = match profile.strip_prefix("localhost/") {
        Some(name) => json!({"type": "Localhost", "localhostProfile": name}),
        None if profile == "unconfined" => json!({"type": "Unconfined"}),
        None if profile == "runtime/default" => json!({"type": "RuntimeDefault"}),
        None => return Value::Null,
    };
    let mut errors = ErrorList::new();
    security::check_app_armor(&mut errors, &Path::root(), &field);
    if errors.is_empty() { field } else { Value::Null }
}

fn check_seccomp(errors: &mut ErrorList, path: &Path, profile: &str) {
    match profile.strip_prefix("localhost/") {
        Some(profile_path) => check_descending_path(errors, path, profile_path),
        None if matches!(profile, "runtime/default" | "docker/default" | "unconfined") => {}
        None => errors.push(FieldError::invalid(path, profile, "must be a valid seccomp profile")),
    }
}

/// Requires the seccomp and AppArmor annotations of a new Pod or a template to match the corresponding fields. `path`
/// is the path of the spec.
pub(crate) fn check_profiles_match_annotations(errors: &mut ErrorList, path: &Path, pod: &Value) {
    let spec = field(pod, "spec");
    let annotations = field(field(pod, "metadata"), "annotations");
    if annotations.is_null() {
        return;
    }

    let pod_profile = |name: &str| field(field(spec, "securityContext"), name);
    let annotation = text(annotations, SECCOMP);
    check_profile_matches(
        errors,
        &path.child("securityContext").child("seccompProfile"),
        annotation,
        pod_profile("seccompProfile"),
        "seccomp",
    );

    for (kind, prefix, name) in
        [("seccomp", SECCOMP_CONTAINER, "seccompProfile"), ("apparmor", APP_ARMOR, "appArmorProfile")]
    {
        if kind == "apparmor" && text(field(spec, "os"), "name") == "windows" {
            continue;
        }
        for (path, container) in super::each_container(path, spec) {
            let container_profile = non_null(field(container, "securityContext"), name);
            // Containers inherit the Pod's AppArmor profile here. The Pod's seccomp profile has its own annotation,
            // checked above.
            let profile =
                container_profile.unwrap_or(if kind == "apparmor" { pod_profile(name) } else { &Value::Null });
            let annotation = text(annotations, &format!("{prefix}{}", text(container, "name")));
            let path = path.child("securityContext").child(name);
            check_profile_matches(errors, &path, annotation, profile, kind);
        }
    }
}

fn check_profile_matches(errors: &mut ErrorList, path: &Path, annotation: &str, profile: &Value, kind: &str) {
    if annotation.is_empty() || profile.is_null() {
        return;
    }

    let same_type = match text(profile, "type") {
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => annotation == "runtime/default" || kind == "seccomp" && annotation == "docker/default",
        "Localhost" => annotation.starts_with("localhost/"),
        _ => return,
    };

    if !same_type {
        let detail = format!("{kind} type in annotation and field must match");
        errors.push(FieldError::forbidden(&path.child("type"), detail));
    } else if let Some(profile_path) = annotation.strip_prefix("localhost/")
        && non_null(profile, "localhostProfile").and_then(Value::as_str) != Some(profile_path)
    {
        let detail = format!("{kind} profile in annotation and field must match");
        errors.push(FieldError::forbidden(&path.child("localhostProfile"), detail));
    }
}

/// Validates annotations on update. The mirror and AppArmor annotations cannot be added, changed or removed.
pub(crate) fn check_update(errors: &mut ErrorList, new: &Value, old: &Value) {
    let path = Path::new("metadata").child("annotations");
    let spec = field(new, "spec");
    let (new, old) = (field(field(new, "metadata"), "annotations"), field(field(old, "metadata"), "annotations"));

    let mut reject = |key: &str, verb: &str| {
        let subject = match key {
            MIRROR => "mirror pod annotation",
            _ if key.starts_with(APP_ARMOR) => "AppArmor annotations",
            _ => return,
        };
        errors.push(FieldError::forbidden(&path.key(key), format!("may not {verb} {subject}")));
    };
    for (key, _) in old.as_object().into_iter().flatten().filter(|(key, value)| field(new, key) != *value) {
        reject(key, "remove or update");
    }

    for (key, _) in new.as_object().into_iter().flatten().filter(|(key, _)| !has(old, key)) {
        reject(key, "add");
    }
    check(errors, &path, new, spec);
}
