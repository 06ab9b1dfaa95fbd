//! Preserves a Service's allocated values across updates, and releases those that a new type does not need.

use std::collections::{HashMap, HashSet};

use serde_json::{Value, json};

use super::{is_externally_accessible, needs_cluster_ip, needs_health_check, needs_node_ports, spec_type};
use crate::json::{copy_field, default, field, int, list, remove_field, text};

/// Preserves the allocated cluster IPs and node ports that the client omitted.
pub(super) fn preserve_allocations(new: &mut Value, old: &Value) {
    if needs_cluster_ip(new) && needs_cluster_ip(old) {
        normalize_cluster_ips(new, old);
        if text(new, "clusterIP").is_empty() {
            copy_field(new, old, "clusterIP");
        }
        if list(new, "clusterIPs").is_empty() && text(new, "clusterIP") == text(old, "clusterIP") {
            copy_field(new, old, "clusterIPs");
        }
        if list(new, "ipFamilies").is_empty() {
            copy_field(new, old, "ipFamilies");
        }
        if let Some(policy) = old.get("ipFamilyPolicy") {
            default(new, "ipFamilyPolicy", policy.clone());
        }
        release_secondary_family(new, old);
    }

    if needs_node_ports(new) && needs_node_ports(old) {
        preserve_node_ports(new, old);
    }
    if needs_health_check(new) && needs_health_check(old) && int(new, "healthCheckNodePort").unwrap_or_default() == 0 {
        copy_field(new, old, "healthCheckNodePort");
    }
}

/// Setting the policy to `SingleStack` is enough to release the secondary cluster IP and family.
fn release_secondary_family(new: &mut Value, old: &Value) {
    for name in ["clusterIPs", "ipFamilies"] {
        if let ([primary, _], "SingleStack") = (list(old, name), text(new, "ipFamilyPolicy"))
            && list(new, name) == list(old, name)
        {
            new[name] = json!([primary]);
        }
    }
}

/// Updates `clusterIPs` for a client that changed only `clusterIP`.
fn normalize_cluster_ips(new: &mut Value, old: &Value) {
    let new_ip = text(new, "clusterIP");
    let old_ip = text(old, "clusterIP");
    if new_ip == old_ip || list(new, "clusterIPs") != list(old, "clusterIPs") {
        return;
    }
    if new_ip.is_empty() {
        remove_field(new, "clusterIPs");
    } else {
        new["clusterIPs"] = json!([new_ip]);
    }
}

/// A port without a `nodePort` keeps the one of the old port with the same name, unless the request assigns it to
/// another port.
fn preserve_node_ports(new: &mut Value, old: &Value) {
    let number = |port: &Value| int(port, "nodePort").unwrap_or_default();
    let requested: HashSet<i64> = list(new, "ports").iter().map(number).collect();
    let old_ports: HashMap<&str, i64> =
        list(old, "ports").iter().map(|port| (text(port, "name"), number(port))).collect();
    let Some(ports) = new.get_mut("ports").and_then(Value::as_array_mut) else { return };
    for port in ports.iter_mut().filter(|port| port.is_object() && number(port) == 0) {
        let same = old_ports.get(text(port, "name")).copied();
        if let Some(allocated) = same.filter(|allocated| *allocated != 0 && !requested.contains(allocated)) {
            port["nodePort"] = allocated.into();
        }
    }
}

/// On a type change, clears the fields that only the old type needed, unless the client changed them.
pub(super) fn drop_unneeded(new: &mut Value, old: &Value) {
    let same = |new: &Value, name: &str| field(new, name) == field(old, name);
    if needs_cluster_ip(old) && !needs_cluster_ip(new) {
        if same(new, "clusterIP") && same(new, "clusterIPs") {
            remove_field(new, "clusterIP");
            remove_field(new, "clusterIPs");
        }
        for name in ["ipFamilies", "ipFamilyPolicy"] {
            if same(new, name) {
                remove_field(new, name);
            }
        }
    }

    // Ports may be added, removed and reordered, as long as none requests a new node port.
    let number = |port: &Value| int(port, "nodePort").filter(|number| *number != 0);
    let allocated_ports: HashSet<i64> = list(old, "ports").iter().filter_map(number).collect();
    let requests_new_port =
        list(new, "ports").iter().filter_map(number).any(|number| !allocated_ports.contains(&number));
    let may_have_node_ports = |spec: &Value| matches!(spec_type(spec), "NodePort" | "LoadBalancer");
    if may_have_node_ports(old) && !may_have_node_ports(new) && !requests_new_port {
        for port in new.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
            remove_field(port, "nodePort");
        }
    }

    if needs_health_check(old) && !needs_health_check(new) && same(new, "healthCheckNodePort") {
        remove_field(new, "healthCheckNodePort");
    }

    if spec_type(old) == "LoadBalancer" && spec_type(new) != "LoadBalancer" {
        for name in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            if same(new, name) {
                remove_field(new, name);
            }
        }
    }

    if is_externally_accessible(old) && !is_externally_accessible(new) && same(new, "externalTrafficPolicy") {
        remove_field(new, "externalTrafficPolicy");
    }
}
