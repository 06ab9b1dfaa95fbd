//! Defaulting and validation for PersistentVolumeClaim.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta::annotation,
    quantity::Quantity,
};
use serde_json::{Value, json};

use super::{claim_spec, pod::resources};
use crate::{
    checks, diff,
    golang::{LABEL_SELECTOR, Shape, Struct},
    json::{copy_field, default_string, entries, field, has, non_null, remove_field, set, text, with_field},
    kind::Kind,
    metadata,
};

static REQUIREMENTS: Struct =
    Struct(&[("Limits", "limits", Shape::Quantities), ("Requests", "requests", Shape::Quantities)]);
static SOURCE: Struct =
    Struct(&[("APIGroup", "apiGroup", Shape::Any), ("Kind", "kind", Shape::Str), ("Name", "name", Shape::Str)]);
static SOURCE_REF: Struct = Struct(&[
    ("APIGroup", "apiGroup", Shape::Any),
    ("Kind", "kind", Shape::Str),
    ("Name", "name", Shape::Str),
    ("Namespace", "namespace", Shape::Any),
]);
static SPEC: Struct = Struct(&[
    ("AccessModes", "accessModes", Shape::Any),
    ("Selector", "selector", Shape::Pointer(&LABEL_SELECTOR)),
    ("Resources", "resources", Shape::Struct(&REQUIREMENTS)),
    ("VolumeName", "volumeName", Shape::Str),
    ("StorageClassName", "storageClassName", Shape::Any),
    ("VolumeMode", "volumeMode", Shape::Any),
    ("DataSource", "dataSource", Shape::Pointer(&SOURCE)),
    ("DataSourceRef", "dataSourceRef", Shape::Pointer(&SOURCE_REF)),
    ("VolumeAttributesClassName", "volumeAttributesClassName", Shape::Any),
]);

/// The deprecated annotation that `storageClassName` replaces.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The valid values of `status.allocatedResourceStatuses`.
const RESIZE_STATUSES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) struct PersistentVolumeClaim;

impl Kind for PersistentVolumeClaim {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"phase": "Pending"})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", spec_defaults);
        with_field(object, "status", |status| default_string(status, "phase", "Pending"));
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", sync_data_sources);
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, _old: &Value) {
        if subresource.is_none() {
            with_field(new, "spec", sync_data_sources);
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        claim_spec::check(errors, &Path::new("spec"), field(object, "spec"));
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            metadata::validate_change(new, old, errors);
        } else {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            validate_status(new, errors);
        } else {
            claim_spec::check(errors, &Path::new("spec"), field(new, "spec"));
            metadata::validate_change(new, old, errors);
            validate_change(new, old, errors);
        }
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        for message in spec_warnings(&Path::new("spec"), field(object, "spec")) {
            warnings.push(message);
        }
        if annotation(object, CLASS_ANNOTATION).is_some() {
            warnings.push(format!(
                "metadata.annotations[{CLASS_ANNOTATION}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
            ));
        }
    }
}

/// Defaults a PVC spec.
pub(crate) fn spec_defaults(spec: &mut Value) {
    crate::json::default(spec, "volumeMode", "Filesystem");
    // Cross-namespace data sources are disabled, so an empty namespace is dropped.
    with_field(spec, "dataSourceRef", |source| {
        if source.get("namespace").is_some_and(|namespace| namespace == "") {
            remove_field(source, "namespace");
        }
    });
}

/// Returns the warnings for a PVC spec.
pub(crate) fn spec_warnings(path: &Path, spec: &Value) -> Vec<String> {
    let quantity = field(field(spec, "resources"), "requests").get("storage");
    let is_fractional = quantity
        .is_some_and(|quantity| Quantity::from_json(quantity).is_ok_and(|quantity| quantity.milli_value() % 1000 != 0));
    let field_path = path.child("resources").child("requests").key("storage");
    is_fractional
        .then(|| {
            let rendered = quantity.and_then(Value::as_str).unwrap_or_default();
            format!("{field_path}: fractional byte value {rendered:?} is invalid, must be an integer")
        })
        .into_iter()
        .collect()
}

/// Keeps the legacy `dataSource` and the newer `dataSourceRef` in sync.
fn sync_data_sources(spec: &mut Value) {
    if non_null(spec, "dataSourceRef").is_some_and(|source| !text(source, "namespace").is_empty()) {
        remove_field(spec, "dataSourceRef");
    }
    if non_null(spec, "dataSource").is_some_and(|source| !is_legacy_data_source(source)) {
        remove_field(spec, "dataSource");
    }

    match (non_null(spec, "dataSource").cloned(), non_null(spec, "dataSourceRef").cloned()) {
        (Some(source), None) => spec["dataSourceRef"] = source,
        (None, Some(mut source)) => {
            remove_field(&mut source, "namespace");
            spec["dataSource"] = source;
        }
        _ => {}
    }
}

/// Whether `dataSource` supports this kind. It takes only PVCs and VolumeSnapshots; other values are dropped.
fn is_legacy_data_source(source: &Value) -> bool {
    matches!(
        (text(source, "apiGroup"), text(source, "kind")),
        ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
    )
}

/// The spec is immutable, except that a bound PVC may change its size and its `volumeAttributesClassName`.
fn validate_change(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let (spec, old_spec) = (field(new, "spec"), field(old, "spec"));
    // Neutralize the mutable fields in these copies, then compare them.
    let (mut normalized, mut expected) = (spec.clone(), old_spec.clone());
    if text(old_spec, "volumeName").is_empty() {
        // Binding sets `volumeName`.
        copy_field(&mut expected, spec, "volumeName");
    }

    check_class_change(new, old, &mut normalized, errors);
    if text(field(old, "status"), "phase") == "Bound" {
        let size = field(field(field(old_spec, "resources"), "requests"), "storage").clone();
        with_field(&mut normalized, "resources", |resources| {
            with_field(resources, "requests", |requests| set(requests, "storage", size))
        });
        copy_field(&mut normalized, old_spec, "volumeAttributesClassName");
    }

    let (actual, expected) = (SPEC.render(&normalized), SPEC.render(&expected));
    if actual != expected {
        let diff = diff::diff_json(&expected, &actual);
        let detail = format!(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n{diff}"
        );
        errors.push(FieldError::forbidden(&path, detail));
    }

    let quantity = |object: &Value, pointer: &str| {
        object.pointer(pointer).and_then(|value| Quantity::from_json(value).ok()).unwrap_or_default()
    };
    let (request, old_request) =
        (quantity(spec, "/resources/requests/storage"), quantity(old_spec, "/resources/requests/storage"));
    let capacity = quantity(old, "/status/capacity/storage");
    if request < old_request && request <= capacity {
        let detail = "field can not be less than status.capacity";
        errors.push(FieldError::forbidden(&path.child("resources").child("requests").child("storage"), detail));
    }

    checks::immutable(errors, &Path::new("volumeMode"), spec, old_spec, "volumeMode");
    let class = "volumeAttributesClassName";
    if has(field(old, "status"), "currentVolumeAttributesClassName") && field(spec, class) != field(old_spec, class) {
        let to = match non_null(spec, class) {
            None => "nil",
            Some(name) if name == "" => "empty string",
            Some(_) => return,
        };
        let detail = format!("update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil");
        errors.push(FieldError::forbidden(&path.child(class), detail));
    }
}

/// Allows moving the storage class from the annotation to the field, and assigning one to a PVC that was created
/// without a default class.
fn check_class_change(new: &Value, old: &Value, normalized: &mut Value, errors: &mut ErrorList) {
    let (new_class, old_class) = (annotation(new, CLASS_ANNOTATION), annotation(old, CLASS_ANNOTATION));
    let assigned_class = non_null(field(new, "spec"), "storageClassName")
        .and_then(Value::as_str)
        .filter(|_| !has(field(old, "spec"), "storageClassName"));
    if old_class.is_some() && assigned_class == old_class && (new_class.is_none() || new_class == old_class) {
        remove_field(normalized, "storageClassName");
        return;
    }

    if new_class.unwrap_or_default() != old_class.unwrap_or_default() {
        let path = Path::new("metadata").child("annotations").child(CLASS_ANNOTATION);
        errors.push(FieldError::invalid(&path, new_class.unwrap_or_default(), checks::IMMUTABLE));
    }
    if assigned_class.is_some() && (old_class.is_none() || assigned_class == old_class) {
        remove_field(normalized, "storageClassName");
    }
}

fn validate_status(new: &Value, errors: &mut ErrorList) {
    let (path, status) = (Path::new("status"), field(new, "status"));
    for (resource, quantity) in entries(status, "capacity") {
        check_quantity(errors, &path.child("capacity").key(resource), quantity);
    }

    let field_path = path.child("allocatedResourceStatuses");
    for (resource, state) in entries(status, "allocatedResourceStatuses") {
        check_resource(errors, &field_path, resource);
        if !RESIZE_STATUSES.iter().any(|supported| state == supported) {
            errors.push(FieldError::not_supported(&field_path, resource.as_str(), RESIZE_STATUSES));
        }
    }

    let field_path = path.child("allocatedResources");
    for (resource, quantity) in entries(status, "allocatedResources") {
        if check_resource(errors, &field_path, resource) {
            check_quantity(errors, &field_path.key(resource), quantity);
        }
    }
}

fn check_quantity(errors: &mut ErrorList, path: &Path, quantity: &Value) {
    if let Some(bytes) = Quantity::from_json(quantity).ok().map(|quantity| quantity.value()).filter(|bytes| *bytes < 0)
    {
        errors.push(FieldError::invalid(path, bytes, "must be a valid resource quantity"));
    }
}

/// Validates the name of an allocated resource, which is `storage` or has a third-party prefix. Returns whether it is
/// valid.
fn check_resource(errors: &mut ErrorList, path: &Path, name: &str) -> bool {
    let before = errors.len();
    if resources::check_name(errors, path, name) && resources::is_native(name) && name != "storage" {
        errors.push(FieldError::not_supported(path, name, &["storage"]));
    }
    errors.len() == before
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pvc(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "c", "resourceVersion": "1"}, "spec": spec});
        crate::set_defaults("", "v1", "PersistentVolumeClaim", &mut object);
        crate::prepare_for_create("", "PersistentVolumeClaim", &mut object);
        object
    }

    fn size(size: &str) -> Value {
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}})
    }

    #[test]
    fn pvc_requires_access_modes_and_positive_size() {
        let errors_for = |spec: Value| {
            let errors = crate::validate_create("", "PersistentVolumeClaim", &pvc(spec));
            errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect::<Vec<_>>()
        };
        assert!(errors_for(size("1Gi")).is_empty());
        assert_eq!(
            errors_for(json!({})),
            ["spec.accessModes: Required value", "spec.resources[storage]: Required value"]
        );
        assert_eq!(errors_for(size("0")), ["spec.resources[storage]: Invalid value"]);

        let mut conflicting = size("1");
        conflicting["accessModes"] = json!(["ReadWriteOncePod", "ReadOnlyMany"]);
        assert_eq!(errors_for(conflicting), ["spec.accessModes: Forbidden"]);
    }

    #[test]
    fn bound_pvc_may_grow_and_other_changes_report_a_diff() {
        let mut old = pvc(size("1Gi"));
        old["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
        let mut new = old.clone();
        let check = |new: &Value| crate::validate_update("", "PersistentVolumeClaim", None, new, &old).to_string();
        new["spec"]["resources"]["requests"]["storage"] = "2Gi".into();
        assert_eq!(check(&new), "");
        new["spec"]["accessModes"] = json!(["ReadOnlyMany"]);
        let message = check(&new);
        assert!(message.contains("- \"AccessModes\"") || message.contains("-  \"ReadWriteOnce\""), "{message}");
    }

    #[test]
    fn storage_class_may_move_from_annotation_to_field() {
        let pvc_with = |annotation: Option<&str>, class: Option<&str>| {
            let mut object = pvc(size("1Gi"));
            if let Some(name) = annotation {
                object["metadata"]["annotations"] = json!({CLASS_ANNOTATION: name});
            }
            if let Some(name) = class {
                object["spec"]["storageClassName"] = name.into();
            }
            object
        };

        let check = |new: &Value, old: &Value| {
            let errors = crate::validate_update("", "PersistentVolumeClaim", None, new, old);
            errors.iter().map(|error| error.field.clone()).collect::<Vec<_>>()
        };
        assert!(check(&pvc_with(None, Some("a")), &pvc_with(Some("a"), None)).is_empty());
        assert!(check(&pvc_with(None, Some("a")), &pvc_with(None, None)).is_empty());
        assert_eq!(
            check(&pvc_with(Some("b"), None), &pvc_with(Some("a"), None)),
            [format!("metadata.annotations.{CLASS_ANNOTATION}")]
        );
        assert_eq!(check(&pvc_with(None, Some("b")), &pvc_with(None, Some("a"))), ["spec"]);
    }

    #[test]
    fn pvc_cannot_shrink_to_capacity_or_below() {
        let pvc_with = |request: &str| {
            let mut object = pvc(size(request));
            object["status"] = json!({"phase": "Bound", "capacity": {"storage": "2Gi"}});
            object
        };
        let check = |new: &str| {
            crate::validate_update("", "PersistentVolumeClaim", None, &pvc_with(new), &pvc_with("4Gi")).len()
        };
        assert_eq!((check("3Gi"), check("2Gi"), check("1Gi")), (0, 1, 1));
    }
}
