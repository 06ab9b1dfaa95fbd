//! Validation of a container's volume mounts and block devices.

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::volume::{Volumes, check_descending_path, has_backsteps};
use crate::{
    checks,
    json::{field, flag, has, index_by, list, non_null, text},
};

/// Validates `volumeMounts`.
pub(crate) fn check_mounts(errors: &mut ErrorList, path: &Path, container: &Value, volumes: &Volumes<'_>) {
    let devices = list(container, "volumeDevices");
    let devices_by_name = index_by(devices, "name");
    let devices_by_path = index_by(devices, "devicePath");

    let mut seen = HashSet::new();
    for (index, mount) in list(container, "volumeMounts").iter().enumerate() {
        let field_path = path.index(index);
        let name = text(mount, "name");
        let mount_path = text(mount, "mountPath");
        checks::required(errors, &field_path.child("name"), name);
        if !volumes.contains_key(name) {
            errors.push(FieldError::not_found(&field_path.child("name"), name));
        }

        checks::required(errors, &field_path.child("mountPath"), mount_path);
        if !seen.insert(mount_path) {
            errors.push(FieldError::invalid(&field_path.child("mountPath"), mount_path, "must be unique"));
        }

        if devices_by_name.contains_key(name) {
            errors.push(FieldError::invalid(
                &field_path.child("name"),
                name,
                "must not already exist in volumeDevices",
            ));
        }

        if devices_by_path.contains_key(mount_path) {
            let detail = "must not already exist as a path in volumeDevices";
            errors.push(FieldError::invalid(&field_path.child("mountPath"), mount_path, detail));
        }

        let sub_path = text(mount, "subPath");
        let expression = text(mount, "subPathExpr");
        if !sub_path.is_empty() {
            check_descending_path(errors, &path.child("subPath"), sub_path);
        }

        if !expression.is_empty() {
            if !sub_path.is_empty() {
                let detail = "subPathExpr and subPath are mutually exclusive";
                errors.push(FieldError::invalid(&field_path.child("subPathExpr"), expression, detail));
            }
            check_descending_path(errors, &path.child("subPathExpr"), expression);
        }

        check_propagation(errors, &path.child("mountPropagation"), mount, container);
        check_recursive_read_only(errors, &path.child("recursiveReadOnly"), mount);
    }
}

fn check_propagation(errors: &mut ErrorList, path: &Path, mount: &Value, container: &Value) {
    let Some(mode) = non_null(mount, "mountPropagation").and_then(Value::as_str) else { return };
    checks::one_of(errors, path, mode, &["Bidirectional", "HostToContainer", "None"]);
    if mode == "Bidirectional" && !flag(field(container, "securityContext"), "privileged") {
        let detail = "Bidirectional mount propagation is available only to privileged containers";
        errors.push(FieldError::forbidden(path, detail));
    }
}

fn check_recursive_read_only(errors: &mut ErrorList, path: &Path, mount: &Value) {
    match non_null(mount, "recursiveReadOnly").and_then(Value::as_str) {
        None | Some("Disabled") => {}
        Some("Enabled" | "IfPossible") => {
            if !flag(mount, "readOnly") {
                errors.push(FieldError::forbidden(path, "may only be specified when readOnly is true"));
            }
            if !matches!(text(mount, "mountPropagation"), "" | "None") {
                let detail = "may only be specified when mountPropagation is None or not specified";
                errors.push(FieldError::forbidden(path, detail));
            }
        }
        Some(other) => errors.push(FieldError::not_supported(path, other, &["Disabled", "Enabled", "IfPossible"])),
    }
}

/// Validates `volumeDevices`.
pub(crate) fn check_devices(errors: &mut ErrorList, path: &Path, container: &Value, volumes: &Volumes<'_>) {
    let mounts = list(container, "volumeMounts");
    let mounts_by_name = index_by(mounts, "name");
    let mounts_by_path = index_by(mounts, "mountPath");

    let mut names = HashSet::new();
    let mut device_paths = HashSet::new();
    for (index, device) in list(container, "volumeDevices").iter().enumerate() {
        let path = path.index(index);
        let name = text(device, "name");
        let device_path = text(device, "devicePath");
        let name_path = path.child("name");
        let device_field = path.child("devicePath");
        checks::required(errors, &name_path, name);
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::invalid(&name_path, name, "must be unique"));
        }

        match volumes.get(name) {
            Some(volume) if !has(volume, "persistentVolumeClaim") && !has(volume, "ephemeral") => {
                let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.push(FieldError::invalid(&name_path, name, detail));
            }
            Some(_) => {}
            None => errors.push(FieldError::not_found(&name_path, name)),
        }

        checks::required(errors, &device_field, device_path);
        if device_paths.contains(device_path) {
            errors.push(FieldError::invalid(&device_field, device_path, "must be unique"));
        }

        if has_backsteps(device_path) {
            errors.push(FieldError::invalid(&device_field, device_path, "can not contain backsteps ('..')"));
        } else {
            device_paths.insert(device_path);
        }

        if mounts_by_name.contains_key(name) {
            errors.push(FieldError::invalid(&name_path, name, "must not already exist in volumeMounts"));
        }
        if mounts_by_path.contains_key(device_path) {
            let detail = "must not already exist as a path in volumeMounts";
            errors.push(FieldError::invalid(&device_field, device_path, detail));
        }
    }
}
