//! Validation of `spec.os` and of OS-specific Pod fields.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::json::{field, flag, has, list, non_null, text};

const LINUX_ONLY: &str = "cannot be set for a windows pod";
const WINDOWS_ONLY: &str = "windows options cannot be set for a linux pod";

/// Validates `spec.os`, if set, and rejects fields of the other OS. `path` is the path of the spec.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let Some(os) = non_null(spec, "os") else { return };
    let name = text(os, "name");
    if name.is_empty() {
        errors.push(FieldError::required(&path.child("os").child("name"), ""));
        return;
    }
    match name {
        "linux" => check_linux(errors, path, spec),
        "windows" => check_windows(errors, path, spec),
        other => errors.push(FieldError::not_supported(&path.child("os"), other, &["linux", "windows"])),
    }
}

fn each_context<'a>(path: &Path, spec: &'a Value) -> impl Iterator<Item = (Path, &'a Value)> {
    super::each_container(path, spec)
        .filter_map(|(path, container)| Some((path.child("securityContext"), non_null(container, "securityContext")?)))
}

fn check_linux(errors: &mut ErrorList, path: &Path, spec: &Value) {
    if has(field(spec, "securityContext"), "windowsOptions") {
        errors.push(FieldError::forbidden(&path.child("securityContext").child("windowsOptions"), WINDOWS_ONLY));
    }
    for (path, context) in each_context(path, spec) {
        if has(context, "windowsOptions") {
            errors.push(FieldError::forbidden(&path.child("windowsOptions"), WINDOWS_ONLY));
        }
    }
}

/// Fields forbidden in Windows Pods, in error order, each with whether it is in the security context rather than the
/// spec.
const LINUX_FIELDS: &[(&str, bool)] = &[
    ("appArmorProfile", true),
    ("seLinuxOptions", true),
    ("hostUsers", false),
    ("hostPID", false),
    ("hostIPC", false),
    ("seccompProfile", true),
    ("fsGroup", true),
    ("fsGroupChangePolicy", true),
    ("sysctls", true),
    ("shareProcessNamespace", false),
    ("runAsUser", true),
    ("runAsGroup", true),
    ("supplementalGroups", true),
    ("supplementalGroupsPolicy", true),
    ("seLinuxChangePolicy", true),
];
/// Security context fields forbidden in the containers of Windows Pods.
const LINUX_CONTAINER_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

fn check_windows(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let context = field(spec, "securityContext");
    let context_path = path.child("securityContext");
    for (name, in_context) in LINUX_FIELDS {
        let (parent, path) = if *in_context { (context, &context_path) } else { (spec, path) };
        let is_set = match *name {
            "hostPID" | "hostIPC" => flag(parent, name),
            "sysctls" => !list(parent, name).is_empty(),
            _ => has(parent, name),
        };
        if is_set {
            errors.push(FieldError::forbidden(&path.child(name), LINUX_ONLY));
        }
    }

    for (path, context) in each_context(path, spec) {
        for name in LINUX_CONTAINER_FIELDS.iter().filter(|name| has(context, name)) {
            errors.push(FieldError::forbidden(&path.child(name), LINUX_ONLY));
        }
    }
}

/// Either all or none of a Pod's containers must be Windows HostProcess containers. `path` is the path of the spec.
pub(crate) fn check_host_process(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let host_process =
        |context: &Value| non_null(field(context, "windowsOptions"), "hostProcess").and_then(Value::as_bool);
    let pod_value = host_process(field(spec, "securityContext"));
    let (mut has_host_process, mut has_regular) = (pod_value == Some(true), false);
    let mut count = 0;
    for (path, container) in super::each_container(path, spec) {
        count += 1;
        let container_value = host_process(field(container, "securityContext"));
        if let (Some(pod_value), Some(container_value)) = (pod_value, container_value)
            && pod_value != container_value
        {
            let path = path.child("securityContext").child("windowsOptions");
            let detail = format!("pod hostProcess value must be identical if both are specified, was {pod_value}");
            errors.push(FieldError::invalid(&path.child("hostProcess"), container_value, detail));
        }

        match container_value.or(pod_value) {
            Some(true) => has_host_process = true,
            _ => has_regular = true,
        }
    }

    if !has_host_process || count == 0 {
        return;
    }
    if has_regular {
        let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(FieldError::invalid(path, "", detail));
    }

    if !flag(spec, "hostNetwork") {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(&path.child("hostNetwork"), false, detail));
    }
}

/// A Pod in a user namespace cannot use host namespaces or volume devices. `path` is the path of the spec.
pub(crate) fn check_host_users(errors: &mut ErrorList, path: &Path, spec: &Value) {
    if non_null(spec, "hostUsers") != Some(&Value::Bool(false)) {
        return;
    }
    const DETAIL: &str = "when `hostUsers` is false";

    for (name, error_name) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if flag(spec, name) {
            errors.push(FieldError::forbidden(&path.child(error_name), DETAIL));
        }
    }

    for (path, container) in super::each_container(path, spec) {
        if !list(container, "volumeDevices").is_empty() {
            errors.push(FieldError::forbidden(&path.child("volumeDevices"), DETAIL));
        }
    }
}
