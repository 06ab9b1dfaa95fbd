//! Preparation and validation of Pod status updates.

use std::collections::{HashMap, HashSet};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use serde_json::{Value, json};

use super::annotations;
use crate::{
    checks, ip,
    json::{copy_field, field, for_each_item, has, index_by, int, list, non_null, remove_field, set, text, with_field},
};

/// Built-in condition types, whose names are not validated.
const SYSTEM_CONDITIONS: &[&str] =
    &["PodScheduled", "Ready", "Initialized", "ContainersReady", "PodReadyToStartContainers", "DisruptionTarget"];

/// The container status lists.
const STATUSES: &[&str] = &["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];

/// Restores the fields that a status update may not change, and syncs `podIP` with `podIPs`.
pub(crate) fn prepare(new: &mut Value, old: &Value) {
    if let (Some(_), Some(metadata)) = (old.get("metadata"), new.get_mut("metadata")) {
        // Old kubelets can corrupt owner references that they do not understand.
        copy_field(metadata, field(old, "metadata"), "ownerReferences");
        // A status update must not start a deletion.
        copy_field(metadata, field(old, "metadata"), "deletionTimestamp");
    }

    let qos_class = text(field(old, "status"), "qosClass").to_owned();
    with_field(new, "status", |status| {
        if text(status, "qosClass").is_empty() && !qos_class.is_empty() {
            set(status, "qosClass", qos_class);
        }
        sync_pod_ips(status);

        // `volumeStatus` is not supported.
        for name in STATUSES {
            for_each_item(status, name, |container| {
                for_each_item(container, "volumeMounts", |mount| remove_field(mount, "volumeStatus"));
            });
        }

        let old_status = field(old, "status");
        if !has(old_status, "nodeAllocatableResourceClaimStatuses") {
            remove_field(status, "nodeAllocatableResourceClaimStatuses");
        }

        // Old kubelets drop fields that they do not know.
        for name in ["resourceClaimStatuses", "extendedResourceClaimStatus", "nodeAllocatableResourceClaimStatuses"] {
            if !has(status, name) {
                copy_field(status, old_status, name);
            }
        }
        preserve_observed_generations(status, old_status);
    });
}

/// Preserves `observedGeneration` in the status and its conditions if the client omits it.
fn preserve_observed_generations(status: &mut Value, old: &Value) {
    const OBSERVED_GENERATION: &str = "observedGeneration";
    let is_set = |value: &Value| int(value, OBSERVED_GENERATION).unwrap_or_default() != 0;
    if !is_set(status) {
        copy_field(status, old, OBSERVED_GENERATION);
    }

    // In reverse, so that `pop` pairs conditions of the same type in their order.
    let mut old_conditions: HashMap<&str, Vec<&Value>> = HashMap::new();
    for condition in list(old, "conditions").iter().rev() {
        old_conditions.entry(text(condition, "type")).or_default().push(condition);
    }

    for_each_item(status, "conditions", |condition| {
        let old = old_conditions.get_mut(text(condition, "type")).and_then(Vec::pop);
        if let Some(old) = old.filter(|_| !is_set(condition)) {
            copy_field(condition, old, OBSERVED_GENERATION);
        }
    });
}

/// Keeps `podIP` equal to the first of `podIPs`. If they differ, `podIP` wins, because old kubelets set only that.
fn sync_pod_ips(status: &mut Value) {
    let pod_ip = text(status, "podIP").to_owned();
    let first = list(status, "podIPs").first().map(|address| text(address, "ip").to_owned());
    match first {
        None if pod_ip.is_empty() => {}
        Some(first) if pod_ip.is_empty() => set(status, "podIP", first),
        Some(first) if first == pod_ip => {}
        _ => set(status, "podIPs", json!([{"ip": pod_ip}])),
    }
}

/// Validates a status update.
pub(crate) fn check_update(errors: &mut ErrorList, new: &Value, old: &Value) {
    annotations::check_update(errors, new, old);
    let path = Path::new("status");
    let spec = field(new, "spec");
    let old_spec = field(old, "spec");
    let status = field(new, "status");
    let old_status = field(old, "status");
    check_conditions(errors, &path.child("conditions"), list(status, "conditions"));
    if text(spec, "nodeName") != text(old_spec, "nodeName") {
        errors.push(FieldError::forbidden(&path.child("nodeName"), "may not be changed directly"));
    }

    let nominated = text(status, "nominatedNodeName");
    if nominated != text(old_status, "nominatedNodeName") && !nominated.is_empty() {
        checks::dns_subdomain(errors, &path.child("nominatedNodeName"), nominated);
    }

    check_generation(errors, &path, status);
    checks::immutable_string(errors, &path.child("qosClass"), status, old_status, "qosClass");
    for name in STATUSES {
        check_transition(errors, &path.child(name), list(status, name), list(old_status, name), old_spec, name);
    }

    check_claims(errors, &path.child("resourceClaimStatuses"), status, spec);
    check_extended_claim(errors, &path.child("extendedResourceClaimStatus"), status, spec);
    check_ips(errors, &path.child("podIPs"), list(status, "podIPs"), list(old_status, "podIPs"), false);
    let host_path = path.child("hostIPs");
    let host = list(status, "hostIPs");
    if let Some(first) = host.first().filter(|first| text(first, "ip") != text(status, "hostIP")) {
        let path = host_path.index(0).child("ip");
        errors.push(FieldError::invalid(&path, text(first, "ip"), "must be equal to `hostIP`"));
    }

    check_ips(errors, &host_path, host, list(old_status, "hostIPs"), true);
    for name in STATUSES {
        check_users(errors, &path.child(name), list(status, name), spec);
    }
    for (name, spec_list) in [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")] {
        check_devices(errors, &path.child(name), list(status, name), list(spec, spec_list));
    }

    for (index, container) in list(status, STATUSES[2]).iter().enumerate() {
        if !list(container, "allocatedResourcesStatus").is_empty() {
            let path = path.child(STATUSES[2]).index(index).child("allocatedResourcesStatus");
            errors.push(FieldError::forbidden(&path, "must not be specified in container status"));
        }
    }
}

fn check_generation(errors: &mut ErrorList, path: &Path, parent: &Value) {
    if let Some(generation) = int(parent, "observedGeneration").filter(|generation| *generation < 0) {
        let detail = "must be a non-negative integer";
        errors.push(FieldError::invalid(&path.child("observedGeneration"), generation, detail));
    }
}

fn check_conditions(errors: &mut ErrorList, path: &Path, conditions: &[Value]) {
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        check_generation(errors, &path, condition);
        let kind = text(condition, "type");
        if !SYSTEM_CONDITIONS.contains(&kind) {
            checks::label_name(errors, &path.child("Type"), kind);
        }
    }
}

/// A terminated container that cannot be restarted must stay terminated.
fn check_transition(errors: &mut ErrorList, path: &Path, new: &[Value], old: &[Value], spec: &Value, list_name: &str) {
    let policy = text(spec, "restartPolicy");
    if policy == "Always" && list_name == "containerStatuses" || list_name == "ephemeralContainerStatuses" {
        return;
    }

    let containers = list(spec, "initContainers").iter().chain(list(spec, "containers"));
    let mut all_rules = containers.flat_map(|container| list(container, "restartPolicyRules"));
    if all_rules.any(|rule| text(rule, "action") == "RestartAllContainers") {
        return;
    }

    let spec_list = if list_name == "containerStatuses" { "containers" } else { "initContainers" };
    let containers = index_by(list(spec, spec_list), "name");
    let mut non_terminated: HashMap<&str, usize> = HashMap::new();
    for status in new.iter().filter(|status| !has(field(status, "state"), "terminated")) {
        *non_terminated.entry(text(status, "name")).or_default() += 1;
    }

    for (index, old_status) in old.iter().enumerate() {
        let name = text(old_status, "name");
        let Some(terminated) = non_null(field(old_status, "state"), "terminated") else { continue };
        let failed = int(terminated, "exitCode").unwrap_or_default() != 0;
        let container = containers.get(name);
        let container_policy = container.map_or("", |container| text(container, "restartPolicy"));
        let rules = container.is_some_and(|container| !list(container, "restartPolicyRules").is_empty());
        let may_restart = match container_policy {
            "Always" => true,
            "OnFailure" => failed,
            "Never" => rules,
            _ if list_name == "initContainerStatuses" => failed && policy != "Never",
            _ => rules || (failed && policy == "OnFailure"),
        };
        if may_restart {
            continue;
        }

        for _ in 0..non_terminated.get(name).copied().unwrap_or_default() {
            let detail = "may not be transitioned to non-terminated state";
            errors.push(FieldError::forbidden(&path.index(index).child("state"), detail));
        }
    }
}

fn check_claims(errors: &mut ErrorList, path: &Path, status: &Value, spec: &Value) {
    let declared = index_by(list(spec, "resourceClaims"), "name");
    let mut seen = HashSet::new();
    for (index, claim) in list(status, "resourceClaimStatuses").iter().enumerate() {
        let path = path.index(index).child("name");
        let name = text(claim, "name");
        if !declared.contains_key(name) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(FieldError::invalid(&path, name, detail));
        }

        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
        if let Some(object) = non_null(claim, "resourceClaimName").and_then(Value::as_str) {
            checks::dns_subdomain(errors, &path, object);
        }
    }
}

fn check_extended_claim(errors: &mut ErrorList, path: &Path, status: &Value, spec: &Value) {
    let Some(claim) = non_null(status, "extendedResourceClaimStatus") else { return };
    let mappings = list(claim, "requestMappings");
    let mappings_path = path.child("requestMappings");
    if mappings.is_empty() {
        errors.push(FieldError::required(&mappings_path, "at least one request mapping is required"));
    }

    let containers = ["initContainers", "containers"].into_iter().flat_map(|name| list(spec, name));
    let container_names: HashSet<&str> = containers.map(|container| text(container, "name")).collect();
    for (index, mapping) in mappings.iter().enumerate() {
        let name = text(mapping, "containerName");
        if !container_names.contains(name) {
            let detail = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
            errors.push(FieldError::invalid(&mappings_path.index(index).child("containerName"), name, detail));
        }
        checks::dns_label(errors, &path.child("requestName"), text(mapping, "requestName"));
    }

    let name = text(claim, "resourceClaimName");
    if checks::required(errors, &path.child("resourceClaimName"), name) {
        checks::invalid(errors, &path.child("resourceClaimName"), name, names::is_dns1123_subdomain(name));
    }
}

/// Validates `podIPs` or `hostIPs`: at most one IP per family, and no duplicates.
fn check_ips(errors: &mut ErrorList, path: &Path, addresses: &[Value], stored: &[Value], is_host_ips: bool) {
    let stored: HashSet<_> = stored.iter().map(|address| text(address, "ip")).collect();
    for (index, address) in addresses.iter().enumerate() {
        ip::check_legacy(errors, &path.index(index), text(address, "ip"), &stored);
    }
    if addresses.len() < 2 {
        return;
    }

    let check_duplicates = |errors: &mut ErrorList| {
        let mut seen = HashSet::new();
        for (index, address) in addresses.iter().enumerate() {
            let ip = text(address, "ip");
            if !seen.insert(ip) {
                errors.push(FieldError::duplicate(&path.index(index), json!({"IP": ip})));
            }
        }
    };
    if is_host_ips {
        check_duplicates(errors);
    }

    let ipv6_count = addresses.iter().filter(|address| ip::is_v6(text(address, "ip"))).count();
    if ipv6_count != 1 || addresses.len() > 2 {
        let rendered: Vec<_> = addresses.iter().map(|address| json!({"IP": text(address, "ip")})).collect();
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, rendered, detail));
    }

    if !is_host_ips {
        check_duplicates(errors);
    }
}

/// Validates the `user` in each container status.
fn check_users(errors: &mut ErrorList, path: &Path, containers: &[Value], spec: &Value) {
    let windows = text(field(spec, "os"), "name") == "windows";
    for (index, container) in containers.iter().enumerate() {
        let path = path.index(index).child("linux");
        let Some(user) = non_null(field(container, "user"), "linux") else { continue };
        if windows {
            errors.push(FieldError::forbidden(&path, "cannot be set for a windows pod"));
            continue;
        }

        for name in ["uid", "gid"] {
            let id = int(user, name).unwrap_or_default();
            checks::invalid(errors, &path.child(name), id, names::is_valid_user_id(id));
        }

        for (index, group) in list(user, "supplementalGroups").iter().enumerate() {
            let group = group.as_i64().unwrap_or_default();
            let problems = names::is_valid_user_id(group);
            checks::invalid(errors, &path.child("supplementalGroups").index(index), group, problems);
        }
    }
}

/// Validates `allocatedResourcesStatus`, whose entries must name resources that the container requested.
fn check_devices(errors: &mut ErrorList, path: &Path, statuses: &[Value], containers: &[Value]) {
    let containers = index_by(containers, "name");
    for (index, status) in statuses.iter().enumerate() {
        // A status may refer to a container that is not in the spec.
        let container = containers.get(text(status, "name"));
        for (resource_index, resource) in list(status, "allocatedResourcesStatus").iter().enumerate() {
            let path = path.index(index).child("allocatedResourcesStatus").index(resource_index);
            if let Some(container) = container {
                check_device_name(errors, &path.child("name"), text(resource, "name"), field(container, "resources"));
            }

            let mut seen = HashSet::new();
            for (index, device) in list(resource, "resources").iter().enumerate() {
                let path = path.child("resources").index(index);
                let health = text(device, "health");
                checks::one_of(errors, &path.child("health"), health, &["Healthy", "Unhealthy", "Unknown"]);
                let id = text(device, "resourceID");
                if !seen.insert(id) {
                    errors.push(FieldError::duplicate(&path.child("resourceID"), id));
                }
            }
        }
    }
}

fn check_device_name(errors: &mut ErrorList, path: &Path, name: &str, resources: &Value) {
    let (is_requested, detail) = match name.strip_prefix("claim:") {
        Some(rest) => {
            let mut claims = list(resources, "claims").iter();
            let is_requested = claims.any(|claim| match text(claim, "request") {
                "" => text(claim, "name") == rest,
                request => rest.split_once('/') == Some((text(claim, "name"), request)),
            });
            let format = "'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty";
            (is_requested, format!("must match one of the container's resource claims in a format {format}"))
        }
        None => {
            let detail = "must match one of the container's resource requests".to_owned();
            (has(field(resources, "requests"), name), detail)
        }
    };
    if !is_requested {
        errors.push(FieldError::invalid(path, name, detail));
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn conditions_of_one_type_inherit_generations_in_order(new in vec("[ab]", 0..6), old in vec("[ab]", 0..6)) {
            let stored = |(kind, generation)| json!({"type": kind, "observedGeneration": generation});
            let mut remaining: Vec<Value> = old.iter().zip(1..).map(stored).collect();
            let mut status = json!({"conditions": new.iter().map(|kind| json!({"type": kind})).collect::<Value>()});
            preserve_observed_generations(&mut status, &json!({"conditions": remaining}));

            for (kind, condition) in new.iter().zip(list(&status, "conditions")) {
                let position = remaining.iter().position(|other| other["type"] == *kind);
                let expected = position.map_or(json!({"type": kind}), |index| remaining.remove(index));
                prop_assert_eq!(condition, &expected);
            }
        }
    }
}
