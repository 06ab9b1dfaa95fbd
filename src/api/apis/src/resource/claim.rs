//! Defaulting and validation for ResourceClaim and ResourceClaimTemplate.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::{Value, json};

use super::request;
use crate::{
    checks, conditions,
    core::pod::affinity::check_node_selector,
    golang::{self, Shape, Struct},
    ip,
    json::{default, field, has, list, non_null, remove_field, text, with_field},
    kind::Kind,
    metadata,
};

const RESERVED_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
const CONFIGS_MAX: usize = 64;
const CONDITIONS_MAX: usize = 8;
const BINDING_MAX: usize = 4;
const INTERFACE_MAX: usize = 256;
const HARDWARE_MAX: usize = 128;
const ADDRESSES_MAX: usize = 16;
const BINDING_CONDITION_FIELDS: [(&str, &str); 2] =
    [("bindingConditions", "bindingFailureConditions"), ("bindingFailureConditions", "bindingConditions")];

static DEVICE: Struct = Struct(&[
    ("Driver", "driver", Shape::Str),
    ("Pool", "pool", Shape::Str),
    ("Device", "device", Shape::Str),
    ("ShareID", "shareID", Shape::Str),
]);

pub(super) struct ResourceClaim;

impl Kind for ResourceClaim {
    fn has_status(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", request::defaults);
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        if subresource == Some("status") {
            with_field(new, "status", |status| drop_deallocated_devices(status, field(old, "status")));
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let path = Path::new("spec").child("devices");
        request::check(field(field(object, "spec"), "devices"), &path, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            check_status(new, old, errors);
            return;
        }
        let new_spec = request::SPEC.render(field(new, "spec"));
        let old_spec = request::SPEC.render(field(old, "spec"));
        if new_spec != old_spec {
            errors.push(checks::rendered_error(ErrorKind::Invalid, &Path::new("spec"), &new_spec, checks::IMMUTABLE));
        }
    }
}

pub(super) struct ResourceClaimTemplate;

impl Kind for ResourceClaimTemplate {
    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            default(spec, "metadata", json!({}));
            with_field(spec, "spec", request::defaults);
        });
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let path = Path::new("spec");
        let spec = field(object, "spec");
        check_template_metadata(field(spec, "metadata"), &path.child("metadata"), errors);
        request::check(field(field(spec, "spec"), "devices"), &path.child("spec").child("devices"), errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        self.validate_create(new, errors);
        let new_spec = render_template_spec(field(new, "spec"));
        let old_spec = render_template_spec(field(old, "spec"));
        if new_spec != old_spec {
            errors.push(checks::rendered_error(ErrorKind::Invalid, &Path::new("spec"), &new_spec, checks::IMMUTABLE));
        }
    }
}

/// A template's metadata may contain only labels and annotations.
fn check_template_metadata(meta: &Value, path: &Path, errors: &mut ErrorList) {
    metadata::check_annotations(field(meta, "annotations"), &path.child("annotations"), errors);
    metadata::check_labels(field(meta, "labels"), &path.child("labels"), errors);

    for (name, error_name) in [
        ("name", "name"),
        ("generateName", "generateName"),
        ("namespace", "namespace"),
        ("uid", "uID"),
        ("resourceVersion", "resourceVersion"),
        ("generation", "generation"),
        ("creationTimestamp", "creationTimestamp"),
        ("deletionTimestamp", "deletionTimestamp"),
        ("deletionGracePeriodSeconds", "deletionGracePeriodSeconds"),
        ("ownerReferences", "ownerReferences"),
        ("finalizers", "finalizers"),
    ] {
        let value = field(meta, name);
        let empty = value.is_null() || value == "" || value == 0 || value.as_array().is_some_and(Vec::is_empty);
        if !empty {
            errors.push(FieldError::forbidden(&path.child(error_name), "cannot be set"));
        }
    }
}

fn render_template_spec(spec: &Value) -> String {
    golang::render_template(field(spec, "metadata"), &request::SPEC.render(field(spec, "spec")))
}

/// Removes the `status.devices` of deallocated devices, so that a client can deallocate a claim without knowing that field.
fn drop_deallocated_devices(status: &mut Value, old_status: &Value) {
    let allocated = |status: &Value| -> HashSet<String> {
        let results = list(field(field(status, "allocation"), "devices"), "results");
        results.iter().map(|result| DEVICE.render(result)).collect()
    };
    let deallocated = &allocated(old_status) - &allocated(status);

    let Some(devices) = status.get_mut("devices").and_then(Value::as_array_mut) else { return };
    devices.retain(|device| !deallocated.contains(&DEVICE.render(device)));
    if devices.is_empty() {
        remove_field(status, "devices");
    }
}

fn check_status(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("status");
    let status = field(new, "status");
    let old_status = field(old, "status");
    let request_names = request::names(field(field(new, "spec"), "devices"));
    check_reserved_for(list(status, "reservedFor"), &path.child("reservedFor"), errors);
    let allocation = field(status, "allocation");
    check_devices(list(status, "devices"), allocation, &path.child("devices"), errors);

    if let (Some(_), true) = (non_null(old_status, "allocation"), !allocation.is_null()) {
        if field(old_status, "allocation") != allocation {
            let field_path = path.child("allocation");
            errors.push(FieldError::invalid(&field_path, allocation.clone(), checks::IMMUTABLE));
        }
    } else if !allocation.is_null() {
        check_allocation(allocation, &request_names, &path.child("allocation"), errors);
    }

    if allocation.is_null() && !list(status, "reservedFor").is_empty() {
        let detail = "may not be specified when `allocated` is not set";
        errors.push(FieldError::forbidden(&path.child("reservedFor"), detail));
    } else if has(field(new, "metadata"), "deletionTimestamp")
        && list(status, "reservedFor").iter().any(|consumer| !list(old_status, "reservedFor").contains(consumer))
    {
        let detail = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.push(FieldError::forbidden(&path.child("reservedFor"), detail));
    }
}

fn check_reserved_for(consumers: &[Value], path: &Path, errors: &mut ErrorList) {
    request::check_size(consumers, RESERVED_MAX, path, errors);
    let mut seen = HashSet::new();
    for (index, consumer) in consumers.iter().enumerate() {
        let path = path.index(index);
        for name in ["resource", "name", "uid"] {
            checks::required(errors, &path.child(name), text(consumer, name));
        }
        if !seen.insert(text(consumer, "uid")) {
            errors.push(FieldError::duplicate(&path, text(consumer, "uid")));
        }
    }
}

fn check_allocation(allocation: &Value, request_names: &request::Names<'_>, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("devices");
    let devices = field(allocation, "devices");
    let results = list(devices, "results");
    request::check_size(results, RESULTS_MAX, &field_path.child("results"), errors);
    for (index, result) in results.iter().enumerate() {
        check_result(result, request_names, &field_path.child("results").index(index), errors);
    }

    let configs = list(devices, "config");
    request::check_size(configs, CONFIGS_MAX, &field_path.child("config"), errors);
    for (index, config) in configs.iter().enumerate() {
        let path = field_path.child("config").index(index);
        checks::required_one_of(errors, &path.child("source"), text(config, "source"), &["FromClaim", "FromClass"]);
        request::check_names(list(config, "requests"), request_names, &path.child("requests"), errors);
        request::check_config(config, &path, errors);
    }

    if has(allocation, "nodeSelector") {
        check_node_selector(errors, &path.child("nodeSelector"), field(allocation, "nodeSelector"));
    }
}

fn check_result(result: &Value, request_names: &request::Names<'_>, path: &Path, errors: &mut ErrorList) {
    request::check_name(text(result, "request"), request_names, &path.child("request"), errors);
    check_device_name(result, path, errors);
    check_binding(result, path, errors);
    if has(result, "shareID") {
        check_uid(text(result, "shareID"), &path.child("shareID"), errors);
    }
}

fn check_uid(uid: &str, path: &Path, errors: &mut ErrorList) {
    let is_well_formed = uid.len() == 36
        && uid.bytes().enumerate().all(|(index, byte)| {
            if matches!(index, 8 | 13 | 18 | 23) { byte == b'-' } else { byte.is_ascii_hexdigit() }
        });

    let detail = if uid.len() != 36 {
        format!("error validating uid: invalid UUID length: {}", uid.len())
    } else if !is_well_formed {
        "error validating uid: invalid UUID format".into()
    } else if uid.bytes().any(|byte| byte.is_ascii_uppercase()) {
        "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters".into()
    } else {
        return;
    };
    errors.push(FieldError::invalid(path, uid, detail));
}

/// Validates the `driver`, `pool` and `device` that identify a device.
fn check_device_name(device: &Value, path: &Path, errors: &mut ErrorList) {
    request::check_driver(text(device, "driver"), &path.child("driver"), errors);
    super::slice::check_pool_name(text(device, "pool"), &path.child("pool"), errors);
    checks::dns_label(errors, &path.child("device"), text(device, "device"));
}

/// Validates `bindingConditions` and `bindingFailureConditions`, each of which requires the other.
pub(super) fn check_binding(device: &Value, path: &Path, errors: &mut ErrorList) {
    for (name, _) in BINDING_CONDITION_FIELDS {
        let path = path.child(name);
        let conditions = list(device, name);
        request::check_size(conditions, BINDING_MAX, &path, errors);
        let mut seen = HashSet::new();
        for (index, condition) in conditions.iter().enumerate() {
            let path = path.index(index);
            let condition = condition.as_str().unwrap_or_default();
            checks::invalid(errors, &path, condition, names::is_qualified_name(condition));
            if !seen.insert(condition) {
                errors.push(FieldError::duplicate(&path, condition));
            }
        }
    }

    for (name, other) in BINDING_CONDITION_FIELDS {
        if !list(device, name).is_empty() && list(device, other).is_empty() {
            let detail = format!("{other} are required to use {name}");
            errors.push(FieldError::invalid(&path.child(other), Value::Null, detail));
        }
    }
}

fn check_network(network: &Value, path: &Path, errors: &mut ErrorList) {
    for (name, max) in [("interfaceName", INTERFACE_MAX), ("hardwareAddress", HARDWARE_MAX)] {
        if text(network, name).len() > max {
            errors.push(FieldError::too_long(&path.child(name), max));
        }
    }

    let path = path.child("ips");
    let addresses = list(network, "ips");
    request::check_size(addresses, ADDRESSES_MAX, &path, errors);
    let mut seen = HashSet::new();
    for (index, address) in addresses.iter().enumerate() {
        let path = path.index(index);
        let address = address.as_str().unwrap_or_default();
        ip::check_interface(errors, &path, address);
        if !seen.insert(address) {
            errors.push(FieldError::duplicate(&path, address));
        }
    }
}

fn check_devices(devices: &[Value], allocation: &Value, path: &Path, errors: &mut ErrorList) {
    let results = list(field(allocation, "devices"), "results");
    let allocated: HashSet<String> = results.iter().map(|result| DEVICE.render(result)).collect();
    let mut seen = HashSet::new();
    for (index, device) in devices.iter().enumerate() {
        let path = path.index(index);
        let rendered = DEVICE.render(device);
        check_device_name(device, &path, errors);
        if !allocated.contains(&rendered) {
            let detail = "must be an allocated device in the claim";
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path, &rendered, detail));
        }

        let conditions = list(device, "conditions");
        request::check_size(conditions, CONDITIONS_MAX, &path.child("conditions"), errors);
        conditions::check(errors, &path.child("conditions"), conditions);
        check_network(field(device, "networkData"), &path.child("networkData"), errors);
        if has(device, "data") {
            request::check_parameters(field(device, "data"), &path.child("data"), errors);
        }
        if !seen.insert(rendered.clone()) {
            errors.push(checks::rendered_error(ErrorKind::Duplicate, &path, &rendered, ""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(requests: Value) -> Value {
        let devices = json!({"requests": requests});
        let mut object = json!({"metadata": {"name": "c", "resourceVersion": "1"}, "spec": {"devices": devices}});
        crate::set_defaults("resource.k8s.io", "v1", "ResourceClaim", &mut object);
        object
    }

    fn errors_for(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn request_requires_either_exactly_or_first_available() {
        let check =
            |requests| errors_for(&crate::validate_create("resource.k8s.io", "ResourceClaim", &claim(requests)));
        let exact = json!({"deviceClassName": "a", "selectors": [{"cel": {"expression": "device.driver == 'a'"}}]});
        assert!(check(json!([{"name": "r", "exactly": exact}])).is_empty());
        assert_eq!(check(json!([{"name": "r"}])), ["spec.devices.requests[0]: Required value"]);
        let both = json!([{"name": "r", "exactly": exact, "firstAvailable": [{"name": "x"}]}]);
        assert_eq!(check(both), ["spec.devices.requests[0]: Invalid value"]);
        let zero = json!([{"name": "r", "exactly": {"deviceClassName": "a", "allocationMode": "All", "count": 2}}]);
        assert_eq!(check(zero), ["spec.devices.requests[0].exactly.count: Invalid value"]);
    }

    #[test]
    fn spec_is_immutable_and_allocation_must_name_a_request() {
        let old = claim(json!([{"name": "r", "exactly": {"deviceClassName": "a"}}]));
        let new = claim(json!([{"name": "r", "exactly": {"deviceClassName": "b"}}]));
        let errors = crate::validate_update("resource.k8s.io", "ResourceClaim", None, &new, &old);
        assert_eq!(errors_for(&errors), ["spec: Invalid value"]);

        let mut new = old.clone();
        let result = json!({"request": "r", "driver": "d.example", "pool": "p", "device": "v"});
        new["status"] = json!({"allocation": {"devices": {"results": [result]}}});
        let check = |new: &Value| {
            errors_for(&crate::validate_update("resource.k8s.io", "ResourceClaim", Some("status"), new, &old))
        };
        assert!(check(&new).is_empty());

        new["status"]["allocation"]["devices"]["results"][0]["request"] = "other".into();
        assert_eq!(check(&new), ["status.allocation.devices.results[0].request: Invalid value"]);
    }

    #[test]
    fn template_spec_renders_with_inline_metadata() {
        let spec = json!({"metadata": {"labels": {"a": "}"}}, "spec": {}});
        assert_eq!(
            render_template_spec(&spec),
            "{\"labels\":{\"a\":\"}\"},\"Spec\":{\"Devices\":{\"Requests\":null,\"Constraints\":null,\"Config\":null}}}"
        );
        assert!(render_template_spec(&json!({})).starts_with("{\"Spec\":"));
    }

    fn allocated_claim() -> Value {
        let mut claim = claim(json!([{"name": "r", "exactly": {"deviceClassName": "a"}}]));
        let result = json!({"request": "r", "driver": "d.example", "pool": "p", "device": "v"});
        let device = json!({"driver": "d.example", "pool": "p", "device": "v"});
        claim["status"] = json!({"allocation": {"devices": {"results": [result]}}, "devices": [device]});
        claim
    }

    #[test]
    fn deallocation_drops_device_status() {
        let old = allocated_claim();
        let mut new = old.clone();
        crate::prepare_for_update("resource.k8s.io", "ResourceClaim", Some("status"), &mut new, &old);
        assert_eq!(new, old);

        remove_field(&mut new["status"], "allocation");
        crate::prepare_for_update("resource.k8s.io", "ResourceClaim", Some("status"), &mut new, &old);
        assert_eq!(new["status"], json!({}));
    }

    #[test]
    fn deleted_claim_cannot_be_reserved() {
        let mut old = allocated_claim();
        old["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        let mut new = old.clone();
        new["status"]["reservedFor"] = json!([{"resource": "pods", "name": "p", "uid": "u"}]);
        let errors = crate::validate_update("resource.k8s.io", "ResourceClaim", Some("status"), &new, &old);
        assert_eq!(errors_for(&errors), ["status.reservedFor: Forbidden"]);
    }
}
