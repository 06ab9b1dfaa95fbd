//! Defaulting and validation of the built-in kinds, as pure functions over JSON objects. Error messages and their order
//! match kube-apiserver.
//!
//! The `metadata` module holds the rules common to all kinds. Each kind adds its own by implementing `kind::Kind` in
//! `GROUP/KIND.rs`.
//!
//! To add a kind, create that file with a unit struct, override only the `Kind` methods that it needs, and register it
//! in `find` of `GROUP/mod.rs`. Read fields with the `json` accessors, validate names with [`apimachinery::names`], and
//! report [`apimachinery::field::FieldError`]s in kube-apiserver's order. Code that several kinds share (selectors, Pod
//! templates, resource lists) belongs to the group that defines the type. Avoid cloning objects.

#![forbid(unsafe_code)]

mod checks;
mod conditions;
mod diff;
mod golang;
mod ip;
mod json;
mod kind;
mod labels;
mod metadata;
mod url;

mod admissionregistration;
mod apiextensions;
mod apiregistration;
mod apps;
mod autoscaling;
mod batch;
mod certificates;
mod coordination;
mod core;
mod discovery;
mod events;
mod flowcontrol;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod scheduling;
mod storage;

#[cfg(test)]
mod schema_tests;

use apimachinery::{
    field::{ErrorList, Path},
    names,
};
use serde_json::Value;

pub use admissionregistration::expressions::{environment, with_variables};
pub use apiextensions::{
    approval::approval_condition, embedded_resource::validate as validate_embedded, expressions::rule_environment,
    paths::field_path,
};

pub use core::pod::{references::object_reference, resources::is_extended as is_extended_resource};
pub use flowcontrol::mandatory::{MANDATORY_FLOW_CONTROL, mandatory_flow_control_spec};

use crate::kind::Kind;

/// Returns the strategy for a kind, or the fallback if it has none.
fn find(group: &str, kind: &str) -> &'static dyn Kind {
    let strategy: Option<&'static dyn Kind> = match group {
        "" => core::find(kind),
        "admissionregistration.k8s.io" => admissionregistration::find(kind),
        "apiextensions.k8s.io" => apiextensions::find(kind),
        "apiregistration.k8s.io" => apiregistration::find(kind),
        "apps" => apps::find(kind),
        "autoscaling" => autoscaling::find(kind),
        "batch" => batch::find(kind),
        "certificates.k8s.io" => certificates::find(kind),
        "coordination.k8s.io" => coordination::find(kind),
        "discovery.k8s.io" => discovery::find(kind),
        "events.k8s.io" => events::find(kind),
        "flowcontrol.apiserver.k8s.io" => flowcontrol::find(kind),
        "networking.k8s.io" => networking::find(kind),
        "node.k8s.io" => node::find(kind),
        "policy" => policy::find(kind),
        "rbac.authorization.k8s.io" => rbac::find(kind),
        "resource.k8s.io" => resource::find(kind),
        "scheduling.k8s.io" => scheduling::find(kind),
        "storage.k8s.io" => storage::find(kind),
        _ => None,
    };
    strategy.unwrap_or(&kind::PLAIN)
}

/// Applies the API defaults of a kind and version. Idempotent.
pub fn set_defaults(group: &str, version: &str, kind: &str, object: &mut Value) {
    if object.is_object() {
        find(group, kind).defaults(version, object);
    }
}

/// Clears or sets the server-managed fields of a new object. Returns warnings about deprecated annotations.
pub fn prepare_for_create(group: &str, kind: &str, object: &mut Value) -> Vec<String> {
    let kind = find(group, kind);
    let mut warnings = Vec::new();
    metadata::prepare_for_create(kind, object);
    kind.migrate_annotations(object, &mut warnings);
    kind.prepare_for_create(object);
    warnings
}

/// Restores from `old` the fields that a write to this subresource may not change, and updates the generation.
pub fn prepare_for_update(group: &str, kind: &str, subresource: Option<&str>, new: &mut Value, old: &Value) {
    let kind = find(group, kind);
    metadata::reset_unwritable_fields(kind, subresource, new, old);
    kind.prepare_for_update(subresource, new, old);
    metadata::update_generation(kind, subresource, new, old);
}

/// Validates a new object, which must already be defaulted and prepared.
pub fn validate_create(group: &str, kind: &str, object: &Value) -> ErrorList {
    let kind = find(group, kind);
    let mut errors = ErrorList::new();
    metadata::validate_create(kind, object, &mut errors);
    kind.validate_create(object, &mut errors);
    errors
}

/// Validates an update of an object or one of its subresources.
pub fn validate_update(group: &str, kind: &str, subresource: Option<&str>, new: &Value, old: &Value) -> ErrorList {
    let kind = find(group, kind);
    let mut errors = ErrorList::new();
    metadata::validate_update(kind, subresource, new, old, &mut errors);
    kind.validate_update(subresource, new, old, &mut errors);
    errors
}

/// Validates the metadata of a new custom resource.
pub fn validate_custom(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    metadata::validate_generic(&names::is_dns1123_subdomain, object, &mut errors);
    errors
}

/// Validates the labels returned by a conversion webhook.
pub fn validate_labels(labels: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    metadata::check_labels(labels, &Path::new("metadata").child("labels"), &mut errors);
    errors
}

/// Validates the annotations returned by a conversion webhook.
pub fn validate_annotations(annotations: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    // Kubernetes uses the singular in this path.
    metadata::check_annotations(annotations, &Path::new("metadata").child("annotation"), &mut errors);
    errors
}

/// Validates the metadata of an update to a custom resource.
pub fn validate_custom_update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    metadata::validate_generic(&names::is_path_segment_name, new, &mut errors);
    // kube-apiserver runs this twice, generically and in the custom resource strategy, so each error appears twice.
    metadata::validate_generic_change(new, old, &mut errors);
    metadata::validate_generic_change(new, old, &mut errors);
    errors
}

/// Returns the warnings for a new object.
pub fn warnings(group: &str, kind: &str, object: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    find(group, kind).warnings(object, None, &mut warnings);
    warnings
}

/// Returns the warnings for an update. Subresource updates, which system components send, get none.
pub fn update_warnings(group: &str, kind: &str, subresource: Option<&str>, new: &Value, old: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if subresource.is_none() {
        find(group, kind).warnings(new, Some(old), &mut warnings);
    }
    warnings
}
