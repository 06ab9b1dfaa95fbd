//! Validation of container ports.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use crate::{
    checks,
    json::{flag, int, list, text},
};

/// The supported port protocols.
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

/// Validates one container's `ports`.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, ports: &[Value]) {
    let mut seen = HashSet::new();
    for (index, port) in ports.iter().enumerate() {
        let path = path.index(index);
        let name = text(port, "name");
        if !name.is_empty() {
            let problems = names::is_valid_port_name(name);
            if problems.is_empty() && !seen.insert(name) {
                errors.push(FieldError::duplicate(&path.child("name"), name));
            }
            checks::invalid(errors, &path.child("name"), name, problems);
        }

        match int(port, "containerPort").unwrap_or_default() {
            0 => errors.push(FieldError::required(&path.child("containerPort"), "")),
            number => checks::port_number(errors, &path.child("containerPort"), number),
        }

        match int(port, "hostPort").unwrap_or_default() {
            0 => {}
            number => checks::port_number(errors, &path.child("hostPort"), number),
        }
        checks::required_one_of(errors, &path.child("protocol"), text(port, "protocol"), PROTOCOLS);
    }
}

/// Host ports must be unique among containers that run concurrently.
pub(crate) fn check_host_port_conflicts<'a>(
    errors: &mut ErrorList,
    path: &Path,
    containers: impl IntoIterator<Item = (usize, &'a Value)>,
) {
    let mut seen = HashSet::new();
    for (index, container) in containers {
        for (port_index, port) in list(container, "ports").iter().enumerate() {
            let number = int(port, "hostPort").unwrap_or_default();
            if number == 0 {
                continue;
            }
            let key = format!("{}/{}/{number}", text(port, "protocol"), text(port, "hostIP"));
            if seen.contains(&key) {
                let path = path.index(index).child("ports").index(port_index).child("hostPort");
                errors.push(FieldError::duplicate(&path, key));
            } else {
                seen.insert(key);
            }
        }
    }
}

/// With `hostNetwork`, `hostPort` must equal `containerPort`. A template may leave `hostPort` unset.
pub(crate) fn check_host_network(errors: &mut ErrorList, path: &Path, spec: &Value, is_pod: bool) {
    if !flag(spec, "hostNetwork") {
        return;
    }

    for (index, container) in list(spec, "containers").iter().enumerate() {
        for (port_index, port) in list(container, "ports").iter().enumerate() {
            let [container_port, host_port] =
                ["containerPort", "hostPort"].map(|name| int(port, name).unwrap_or_default());
            if host_port != container_port && (is_pod || host_port != 0) {
                let path = path.child("containers").index(index).child("ports").index(port_index).child("hostPort");
                let detail = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(&path, host_port, detail));
            }
        }
    }
}
