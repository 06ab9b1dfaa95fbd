//! Validation of a Service, except for its cluster IPs and IP families.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::Value;

use super::{is_externally_accessible, is_headless, needs_health_check, spec_type};
use crate::{
    checks::{self, one_of, required_one_of},
    golang::{Shape, Struct},
    ip,
    json::{field, has, int, list, text},
    labels,
};

const KUBELET_PORT: i64 = 10250;
/// The deprecated predecessor of the `topology-mode` annotation.
pub(super) const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
/// The supported port protocols.
pub(crate) const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const POLICIES: &[&str] = &["Cluster", "Local"];
const LOAD_BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

static PORT: Struct = Struct(&[
    ("Name", "name", Shape::Fixed("\"\"")),
    ("Protocol", "protocol", Shape::Str),
    ("AppProtocol", "appProtocol", Shape::Fixed("null")),
    ("Port", "port", Shape::Int),
    ("TargetPort", "targetPort", Shape::Fixed("0")),
    ("NodePort", "nodePort", Shape::Fixed("0")),
]);

/// Validates a Service. `old` is the stored spec, or `null` on create.
pub(super) fn validate(object: &Value, old: &Value, errors: &mut ErrorList) {
    check_topology(object, errors);
    let path = Path::new("spec");
    let spec = field(object, "spec");
    let ports = list(spec, "ports");
    if ports.is_empty() && !is_headless(spec) && spec_type(spec) != "ExternalName" {
        errors.push(FieldError::required(&path.child("ports"), ""));
    }

    check_type_specific(spec, &path, errors);
    let mut seen = HashSet::new();
    for (index, port) in ports.iter().enumerate() {
        check_port(port, ports.len() > 1, &mut seen, &path.child("ports").index(index), errors);
    }

    labels::check(errors, &path.child("selector"), field(spec, "selector"));
    check_session_affinity(spec, &path, errors);
    let stored: HashSet<&str> = list(old, "externalIPs").iter().filter_map(Value::as_str).collect();
    for (index, address) in list(spec, "externalIPs").iter().enumerate() {
        let field_path = path.child("externalIPs").index(index);
        let address = address.as_str().unwrap_or_default();
        let before = errors.len();
        ip::check_legacy(errors, &field_path, address, &stored);
        if errors.len() == before {
            ip::check_not_special(errors, &field_path, address);
        }
    }

    required_one_of(errors, &path.child("type"), spec_type(spec), TYPES);
    check_port_conflicts(spec, &path, errors);
    check_source_ranges(object, spec, old, &path, errors);
    let field_path = path.child("allocateLoadBalancerNodePorts");
    match (has(spec, "allocateLoadBalancerNodePorts"), spec_type(spec) == "LoadBalancer") {
        (true, false) => errors.push(FieldError::forbidden(&field_path, LOAD_BALANCER_ONLY)),
        (false, true) => errors.push(FieldError::required(&Path::new("allocateLoadBalancerNodePorts"), "")),
        _ => {}
    }

    if has(spec, "loadBalancerClass") {
        let field_path = path.child("loadBalancerClass");
        if spec_type(spec) == "LoadBalancer" {
            checks::label_name(errors, &field_path, text(spec, "loadBalancerClass"));
        } else {
            errors.push(FieldError::forbidden(&field_path, LOAD_BALANCER_ONLY));
        }
    }
    check_traffic_policies(spec, &path, errors);
}

/// The topology mode and topology hints annotations must match if both are set.
fn check_topology(object: &Value, errors: &mut ErrorList) {
    const MODE: &str = "service.kubernetes.io/topology-mode";
    if let (Some(mode), Some(hints)) = (meta::annotation(object, MODE), meta::annotation(object, TOPOLOGY_HINTS))
        && mode != hints
    {
        let detail = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        errors.push(FieldError::invalid(&Path::new("metadata").child("annotations").key(MODE), mode, detail));
    }
}

fn check_type_specific(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let kind = spec_type(spec);
    if kind == "LoadBalancer" {
        for (index, port) in list(spec, "ports").iter().enumerate() {
            if int(port, "port") == Some(KUBELET_PORT) {
                let detail = format!("may not expose port {KUBELET_PORT} externally since it is used by kubelet");
                errors.push(FieldError::invalid(&path.child("ports").index(index), KUBELET_PORT, detail));
            }
        }
    }

    if matches!(kind, "LoadBalancer" | "NodePort") && is_headless(spec) {
        let detail = format!("may not be set to 'None' for {kind} services");
        errors.push(FieldError::invalid(&path.child("clusterIPs").index(0), "None", detail));
    }

    if kind == "ExternalName" {
        let field_path = path.child("externalName");
        let name = text(spec, "externalName");
        let name = name.strip_suffix('.').unwrap_or(name);
        if checks::required(errors, &field_path, name) {
            checks::dns_subdomain(errors, &field_path, name);
        }
    }
}

fn check_port<'a>(
    port: &'a Value,
    requires_name: bool,
    seen: &mut HashSet<&'a str>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let name = text(port, "name");
    if !name.is_empty() {
        checks::dns_label(errors, &path.child("name"), name);
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path.child("name"), name));
        }
    } else if requires_name {
        errors.push(FieldError::required(&path.child("name"), ""));
    }

    checks::port_number(errors, &path.child("port"), int(port, "port").unwrap_or_default());
    required_one_of(errors, &path.child("protocol"), text(port, "protocol"), PROTOCOLS);
    checks::port_number_or_name(errors, &path.child("targetPort"), field(port, "targetPort"));
    if has(port, "appProtocol") {
        checks::label_name(errors, &path.child("appProtocol"), text(port, "appProtocol"));
    }
}

fn check_session_affinity(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let affinity = text(spec, "sessionAffinity");
    required_one_of(errors, &path.child("sessionAffinity"), affinity, &["ClientIP", "None"]);

    let field_path = path.child("sessionAffinityConfig");
    if affinity == "None" {
        if has(spec, "sessionAffinityConfig") {
            errors.push(FieldError::forbidden(&field_path, "must not be set when session affinity is None"));
        }
    } else if affinity == "ClientIP" {
        let mut missing = |field_path: &Path| {
            errors.push(FieldError::required(field_path, "when session affinity type is ClientIP"));
        };
        let config = field(spec, "sessionAffinityConfig");
        let client = field(config, "clientIP");
        let seconds_path = field_path.child("clientIP").child("timeoutSeconds");
        if config.is_null() {
            missing(&field_path);
        } else if client.is_null() {
            missing(&field_path.child("clientIP"));
        } else if let Some(seconds) = int(client, "timeoutSeconds") {
            if !(1..=86400).contains(&seconds) {
                let detail = "must be greater than 0 and less than 86400";
                errors.push(FieldError::invalid(&seconds_path, seconds, detail));
            }
        } else {
            missing(&seconds_path);
        }
    }
}

fn check_port_conflicts(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let mut seen_node_ports = HashSet::new();
    let mut seen_ports = HashSet::new();
    let ports = list(spec, "ports");
    let number = |port: &Value| int(port, "nodePort").unwrap_or_default();
    let field_path = path.child("ports");
    if spec_type(spec) == "ClusterIP" {
        for (index, _) in ports.iter().enumerate().filter(|(_, port)| number(port) != 0) {
            let detail = "may not be used when `type` is 'ClusterIP'";
            errors.push(FieldError::forbidden(&field_path.index(index).child("nodePort"), detail));
        }
    }

    for (index, port) in ports.iter().enumerate().filter(|(_, port)| number(port) != 0) {
        if !seen_node_ports.insert((text(port, "protocol"), number(port))) {
            errors.push(FieldError::duplicate(&field_path.index(index).child("nodePort"), number(port)));
        }
    }

    for (index, port) in ports.iter().enumerate() {
        if !seen_ports.insert((text(port, "protocol"), int(port, "port").unwrap_or_default())) {
            errors.push(checks::rendered_error(ErrorKind::Duplicate, &field_path.index(index), &PORT.render(port), ""));
        }
    }
}

fn check_source_ranges(object: &Value, spec: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let is_load_balancer = spec_type(spec) == "LoadBalancer";
    let ranges = list(spec, "loadBalancerSourceRanges");
    if !ranges.is_empty() {
        let field_path = path.child("LoadBalancerSourceRanges");
        if !is_load_balancer {
            errors.push(FieldError::forbidden(&field_path, LOAD_BALANCER_ONLY));
        }
        let stored: HashSet<&str> =
            list(old, "loadBalancerSourceRanges").iter().filter_map(Value::as_str).map(str::trim).collect();
        for (index, cidr) in ranges.iter().enumerate() {
            ip::check_cidr_legacy(errors, &field_path.index(index), cidr.as_str().unwrap_or_default().trim(), &stored);
        }
    } else if let Some(annotation) = meta::annotation(object, SOURCE_RANGES) {
        let field_path = Path::new("metadata").child("annotations").key(SOURCE_RANGES);
        if !is_load_balancer {
            errors.push(FieldError::forbidden(&field_path, LOAD_BALANCER_ONLY));
        } else if !annotation.trim().is_empty()
            && annotation.trim().split(',').any(|cidr| apimachinery::cidr::parse_sloppy(cidr.trim()).is_none())
        {
            let detail = "must be a comma separated list of CIDRs e.g. 192.168.0.0/16,10.0.0.0/8";
            errors.push(FieldError::invalid(&field_path, annotation.trim(), detail));
        }
    }
}

fn check_traffic_policies(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("externalTrafficPolicy");
    let policy = text(spec, "externalTrafficPolicy");
    if is_externally_accessible(spec) {
        required_one_of(errors, &field_path, policy, POLICIES);
    } else if !policy.is_empty() {
        errors.push(FieldError::invalid(&field_path, policy, "may only be set for externally-accessible services"));
    }

    let field_path = path.child("healthCheckNodePort");
    let port = int(spec, "healthCheckNodePort").unwrap_or_default();
    if port != 0 {
        if needs_health_check(spec) {
            checks::invalid(errors, &field_path, port, names::is_valid_port_number(port));
        } else {
            let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            errors.push(FieldError::invalid(&field_path, port, detail));
        }
    }

    let field_path = path.child("internalTrafficPolicy");
    if has(spec, "internalTrafficPolicy") {
        one_of(errors, &field_path, text(spec, "internalTrafficPolicy"), POLICIES);
    } else if matches!(spec_type(spec), "NodePort" | "LoadBalancer" | "ClusterIP") {
        errors.push(FieldError::required(&field_path, ""));
    }

    if has(spec, "trafficDistribution") {
        let allowed = ["PreferClose", "PreferSameZone", "PreferSameNode"];
        one_of(errors, &path.child("trafficDistribution"), text(spec, "trafficDistribution"), &allowed);
    }
}

/// `healthCheckNodePort` is immutable, because load balancers are configured with it.
pub(super) fn check_health_check_port_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let port = |spec| int(spec, "healthCheckNodePort").unwrap_or_default();
    if needs_health_check(new) && needs_health_check(old) && port(new) != port(old) {
        let field_path = Path::new("spec").child("healthCheckNodePort");
        errors.push(FieldError::forbidden(&field_path, checks::IMMUTABLE));
    }
}

/// `loadBalancerClass` is immutable while the type is `LoadBalancer`.
pub(super) fn check_load_balancer_class_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if [new, old].iter().all(|spec| spec_type(spec) == "LoadBalancer") {
        let new_class = field(new, "loadBalancerClass");
        let old_class = field(old, "loadBalancerClass");
        if new_class != old_class {
            let field_path = Path::new("spec").child("loadBalancerClass");
            errors.push(FieldError::invalid(&field_path, new_class.clone(), "may not change once set"));
        }
    }
}

/// Validates a `LoadBalancerStatus`. `kind` is the Service's type, or `None` for an Ingress.
pub(crate) fn check_load_balancer_status(
    status: &Value,
    old: &Value,
    kind: Option<&str>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let path = path.child("ingress");
    let ingress = list(status, "ingress");
    if kind.is_some_and(|kind| kind != "LoadBalancer") && !ingress.is_empty() {
        errors.push(FieldError::forbidden(&path, "may only be used when `spec.type` is 'LoadBalancer'"));
        return;
    }

    let stored: HashSet<&str> = list(old, "ingress").iter().map(|entry| text(entry, "ip")).collect();
    for (index, entry) in ingress.iter().enumerate() {
        let field_path = path.index(index);
        let address = text(entry, "ip");
        if !address.is_empty() {
            ip::check_legacy(errors, &field_path.child("ip"), address, &stored);
        }

        if kind.is_some() {
            let mode = field_path.child("ipMode");
            match (has(entry, "ipMode"), !address.is_empty()) {
                (false, true) => errors.push(FieldError::required(&mode, "must be specified when `ip` is set")),
                (true, false) => errors.push(FieldError::forbidden(&mode, "may not be specified when `ip` is not set")),
                (true, true) => one_of(errors, &mode, text(entry, "ipMode"), &["Proxy", "VIP"]),
                (false, false) => {}
            }
        }

        let name = text(entry, "hostname");
        if !name.is_empty() {
            let field_path = field_path.child("hostname");
            checks::dns_subdomain(errors, &field_path, name);
            if apimachinery::cidr::parse_ip_sloppy(name).is_some() {
                errors.push(FieldError::invalid(&field_path, name, "must be a DNS name, not an IP address"));
            }
        }
    }
}
