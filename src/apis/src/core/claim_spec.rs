//! Validation of `PersistentVolumeClaimSpec`, shared by PVCs and PVC templates.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::pod::resources::parse_quantity;
use crate::{
    checks,
    json::{field, list, non_null, text},
    labels,
};

/// The supported volume access modes.
pub(crate) const ACCESS_MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

/// Validates a PVC spec.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let modes_path = path.child("accessModes");
    let modes = list(spec, "accessModes");
    if modes.is_empty() {
        errors.push(FieldError::required(&modes_path, "at least 1 access mode is required"));
    }

    labels::check_selector(errors, &path.child("selector"), field(spec, "selector"));
    for mode in modes {
        checks::one_of(errors, &modes_path, mode.as_str().unwrap_or_default(), ACCESS_MODES);
    }

    check_read_write_once_pod(errors, &modes_path, modes);
    let storage_path = path.child("resources").key("storage");
    match non_null(field(field(spec, "resources"), "requests"), "storage").and_then(parse_quantity) {
        None => errors.push(FieldError::required(&storage_path, "")),
        Some(quantity) if quantity.sign() <= 0 => {
            errors.push(FieldError::invalid(&storage_path, quantity.canonical(), "must be greater than zero"));
        }
        Some(_) => {}
    }

    check_class_name(errors, &path.child("storageClassName"), text(spec, "storageClassName"));
    if let Some(mode) = non_null(spec, "volumeMode").and_then(Value::as_str) {
        checks::one_of(errors, &path.child("volumeMode"), mode, &["Block", "Filesystem"]);
    }
    check_data_sources(errors, path, spec);
    check_class_name(errors, &path.child("volumeAttributesClassName"), text(spec, "volumeAttributesClassName"));
}

/// `ReadWriteOncePod` cannot be combined with another access mode.
pub(crate) fn check_read_write_once_pod(errors: &mut ErrorList, path: &Path, modes: &[Value]) {
    let is_exclusive = |mode: &&Value| **mode == "ReadWriteOncePod";
    let is_supported = |mode: &&Value| ACCESS_MODES.iter().any(|supported| **mode == *supported);
    if modes.iter().any(|mode| is_exclusive(&mode))
        && modes.iter().filter(is_supported).any(|mode| !is_exclusive(&mode))
    {
        errors.push(FieldError::forbidden(path, "may not use ReadWriteOncePod with other access modes"));
    }
}

fn check_class_name(errors: &mut ErrorList, path: &Path, name: &str) {
    if !name.is_empty() {
        checks::dns_subdomain(errors, path, name);
    }
}

/// Validates `dataSource` and `dataSourceRef`, which must match if both are set.
fn check_data_sources(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let sources = ["dataSource", "dataSourceRef"].map(|name| non_null(spec, name));
    for (name, source) in ["dataSource", "dataSourceRef"].into_iter().zip(sources) {
        if let Some(source) = source {
            check_data_source(errors, &path.child(name), source);
        }
    }

    let [Some(source), reference] = sources else { return };
    let Some(reference) = reference else { return };
    let same = ["apiGroup", "kind", "name"].iter().all(|name| text(source, name) == text(reference, name));
    let rendered = path.child("dataSource").to_string();
    if !text(reference, "namespace").is_empty() {
        let detail = "may not be specified when dataSourceRef.namespace is specified";
        errors.push(FieldError::invalid(path, rendered, detail));
    } else if !same {
        errors.push(FieldError::invalid(path, rendered, "must match dataSourceRef"));
    }
}

fn check_data_source(errors: &mut ErrorList, path: &Path, source: &Value) {
    checks::required(errors, &path.child("name"), text(source, "name"));
    let kind = text(source, "kind");
    checks::required(errors, &path.child("kind"), kind);

    let group = text(source, "apiGroup");
    if group.is_empty() {
        if kind != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            errors.push(FieldError::invalid(path, kind, detail));
        }
    } else {
        checks::dns_subdomain(errors, &path.child("apiGroup"), group);
    }

    let namespace = text(source, "namespace");
    if !namespace.is_empty() {
        checks::dns_label(errors, &path.child("namespace"), namespace);
    }
}
