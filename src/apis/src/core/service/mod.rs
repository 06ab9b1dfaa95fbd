//! Defaulting and validation for Service. The API server allocates cluster IPs and node ports separately.

mod allocations;
mod cluster_ips;
pub(crate) mod validate;

use apimachinery::{
    field::{ErrorList, Path},
    meta, names,
};
use serde_json::{Value, json};

use crate::{
    ip,
    json::{self, default, default_string, field, for_each_item, has, list, text, with_field},
    kind::Kind,
};

pub(crate) struct Service;

impl Kind for Service {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"loadBalancer": {}})
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_dns1123_label(name)
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", spec_defaults);
        if service_type(object) == "LoadBalancer" {
            with_field(object, "status", |status| {
                with_field(status, "loadBalancer", |balancer| {
                    for_each_item(balancer, "ingress", |ingress| {
                        if !text(ingress, "ip").is_empty() {
                            default(ingress, "ipMode", "VIP");
                        }
                    });
                });
            });
        }
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", cluster_ips::infer);
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        if subresource.is_some() {
            return;
        }
        with_field(new, "spec", |spec| {
            allocations::preserve_allocations(spec, field(old, "spec"));
            allocations::drop_unneeded(spec, field(old, "spec"));
        });
        if service_type(new) != "LoadBalancer" {
            // The load balancer is being removed, so clients must stop using its address.
            with_field(new, "status", |status| status["loadBalancer"] = json!({}));
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let spec = field(object, "spec");
        let ip_errors = cluster_ips::check(spec, &Value::Null);
        if !ip_errors.is_empty() {
            // No IP can be allocated for this request, so these are the only errors reported.
            *errors = ip_errors;
            return;
        }
        validate::validate(object, &Value::Null, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        let (spec, old_spec) = (field(new, "spec"), field(old, "spec"));
        if subresource == Some("status") {
            let status = field(field(new, "status"), "loadBalancer");
            let old_status = field(field(old, "status"), "loadBalancer");
            let path = Path::new("status").child("loadBalancer");
            validate::check_load_balancer_status(status, old_status, Some(text(spec, "type")), &path, errors);
            return;
        }

        let ip_errors = cluster_ips::check(spec, old_spec);
        if !ip_errors.is_empty() {
            *errors = ip_errors;
            return;
        }

        cluster_ips::check_update(spec, old_spec, errors);
        validate::check_load_balancer_class_update(spec, old_spec, errors);
        validate::check_health_check_port_update(spec, old_spec, errors);
        validate::validate(new, old_spec, errors);
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        const HINTS: &str = validate::TOPOLOGY_HINTS;
        if meta::annotation(object, HINTS).is_some() {
            warnings.push(format!(
                "annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"
            ));
        }

        let (path, spec) = (Path::new("spec"), field(object, "spec"));
        let strings = |name: &'static str| list(spec, name).iter().filter_map(Value::as_str).enumerate();
        if spec_type(spec) != "ExternalName" && !matches!(text(spec, "clusterIP"), "" | "None") {
            for (index, address) in strings("clusterIPs") {
                ip::warn(&path.child("clusterIPs").index(index), address, warnings);
            }
        }

        for (index, address) in strings("externalIPs") {
            ip::warn(&path.child("externalIPs").index(index), address, warnings);
        }

        ip::warn(&path.child("loadBalancerIP"), text(spec, "loadBalancerIP"), warnings);
        for (index, cidr) in strings("loadBalancerSourceRanges") {
            ip::warn_cidr(&path.child("loadBalancerSourceRanges").index(index), cidr, warnings);
        }
        if spec_type(spec) == "ExternalName" && has(spec, "externalIPs") {
            warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
        }

        if is_headless(spec) {
            if !text(spec, "loadBalancerIP").is_empty() {
                warnings.push("spec.loadBalancerIP is ignored for headless services".into());
            }
            if has(spec, "externalIPs") {
                warnings.push("spec.externalIPs is ignored for headless services".into());
            }
            if text(spec, "sessionAffinity") != "None" {
                warnings.push("spec.SessionAffinity is ignored for headless services".into());
            }
        }
    }
}

fn spec_defaults(spec: &mut Value) {
    default_string(spec, "sessionAffinity", "None");
    match text(spec, "sessionAffinity") {
        "None" => json::remove_field(spec, "sessionAffinityConfig"),
        "ClientIP" => {
            let seconds = spec.pointer("/sessionAffinityConfig/clientIP/timeoutSeconds");
            if seconds.is_none_or(Value::is_null) {
                spec["sessionAffinityConfig"] = json!({"clientIP": {"timeoutSeconds": 10800}});
            }
        }
        _ => {}
    }

    default_string(spec, "type", "ClusterIP");
    let exposed = is_externally_accessible(spec);
    let kind = text(spec, "type").to_owned();
    if exposed {
        default_string(spec, "externalTrafficPolicy", "Cluster");
    }
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer" | "ClusterIP") {
        default(spec, "internalTrafficPolicy", "Cluster");
    }
    if kind == "LoadBalancer" {
        default(spec, "allocateLoadBalancerNodePorts", true);
    }

    for_each_item(spec, "ports", |port| {
        default_string(port, "protocol", "TCP");
        if matches!(field(port, "targetPort"), Value::Null) || port["targetPort"] == 0 || port["targetPort"] == "" {
            port["targetPort"] = field(port, "port").as_i64().unwrap_or_default().into();
        }
    });
}

fn service_type(object: &Value) -> &str {
    spec_type(field(object, "spec"))
}

/// Returns the `type` of a Service spec.
fn spec_type(spec: &Value) -> &str {
    text(spec, "type")
}

/// Whether the Service is headless (`clusterIP: None`).
fn is_headless(spec: &Value) -> bool {
    spec_type(spec) != "ExternalName"
        && (matches!(list(spec, "clusterIPs"), [only] if only == "None") || text(spec, "clusterIP") == "None")
}

/// Whether the Service is reachable from outside the cluster.
fn is_externally_accessible(spec: &Value) -> bool {
    match spec_type(spec) {
        "LoadBalancer" | "NodePort" => true,
        "ClusterIP" => !list(spec, "externalIPs").is_empty(),
        _ => false,
    }
}

/// Whether the Service needs a `healthCheckNodePort`, on which load balancers check a node for local endpoints.
fn needs_health_check(spec: &Value) -> bool {
    spec_type(spec) == "LoadBalancer" && text(spec, "externalTrafficPolicy") == "Local"
}

fn needs_cluster_ip(spec: &Value) -> bool {
    spec_type(spec) != "ExternalName"
}

fn needs_node_ports(spec: &Value) -> bool {
    spec_type(spec) == "NodePort"
        || (spec_type(spec) == "LoadBalancer" && field(spec, "allocateLoadBalancerNodePorts") != &Value::Bool(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(spec: Value) -> Value {
        let mut object = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": spec});
        crate::set_defaults("", "v1", "Service", &mut object);
        object
    }

    fn errors_for(spec: Value) -> Vec<String> {
        let errors = crate::validate_create("", "Service", &service(spec));
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn defaults_depend_on_service_type() {
        let spec = |spec| service(spec)["spec"].clone();
        let cluster_ip = spec(json!({"ports": [{"port": 80}]}));
        assert_eq!(cluster_ip["ports"][0], json!({"port": 80, "protocol": "TCP", "targetPort": 80}));
        assert_eq!(
            (&cluster_ip["type"], &cluster_ip["internalTrafficPolicy"]),
            (&json!("ClusterIP"), &json!("Cluster"))
        );
        assert!(cluster_ip.get("externalTrafficPolicy").is_none());

        let load_balancer = spec(json!({"type": "LoadBalancer", "sessionAffinity": "ClientIP"}));
        assert_eq!(load_balancer["externalTrafficPolicy"], "Cluster");
        assert_eq!(load_balancer["allocateLoadBalancerNodePorts"], true);
        assert_eq!(load_balancer["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"], 10800);
        assert!(spec(json!({"type": "ExternalName"})).get("internalTrafficPolicy").is_none());
    }

    #[test]
    fn type_change_releases_unneeded_allocations() {
        let mut old = service(json!({
            "type": "LoadBalancer", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"],
            "ports": [{"name": "a", "port": 80, "nodePort": 30000}, {"name": "b", "port": 81, "nodePort": 30001}],
        }));
        old["status"] = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
        let mut new = old.clone();
        new["spec"]["type"] = "ClusterIP".into();
        new["spec"]["ports"].as_array_mut().unwrap().remove(0);
        crate::prepare_for_update("", "Service", None, &mut new, &old);
        assert!(new["spec"]["ports"][0].get("nodePort").is_none());
        assert_eq!(new["status"], json!({"loadBalancer": {}}));

        let mut moved = old.clone();
        moved["spec"]["ports"] = json!([{"name": "a", "port": 8080}, {"name": "c", "port": 81}]);
        crate::prepare_for_update("", "Service", None, &mut moved, &old);
        assert_eq!(moved["spec"]["ports"][0]["nodePort"], 30000);
        assert!(moved["spec"]["ports"][1].get("nodePort").is_none());

        let cluster_ip = service(json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ports": [{"port": 80}]}));
        let mut external_name = cluster_ip.clone();
        external_name["spec"]["type"] = "ExternalName".into();
        crate::prepare_for_update("", "Service", None, &mut external_name, &cluster_ip);
        assert!(external_name["spec"].get("clusterIP").is_none());
        assert_eq!(external_name["spec"]["internalTrafficPolicy"], "Cluster");
    }

    #[test]
    fn invalid_services_report_field_errors() {
        let cases: &[(Value, &[&str])] = &[
            (json!({"ports": [{"port": 80}]}), &[]),
            (json!({}), &["spec.ports: Required value"]),
            (json!({"clusterIP": "None", "clusterIPs": ["None"]}), &[]),
            (json!({"type": "ExternalName", "externalName": "a.example."}), &[]),
            (json!({"type": "ExternalName"}), &["spec.externalName: Required value"]),
            (
                json!({"type": "NodePort", "clusterIP": "None", "clusterIPs": ["None"], "ports": [{"port": 80}]}),
                &["spec.clusterIPs[0]: Invalid value"],
            ),
            (
                json!({"ports": [{"port": 80}, {"port": 80, "name": "a"}, {"port": 81, "name": "a", "nodePort": 30000}]}),
                &[
                    "spec.ports[0].name: Required value",
                    "spec.ports[2].name: Duplicate value",
                    "spec.ports[2].nodePort: Forbidden",
                    "spec.ports[1]: Duplicate value",
                ],
            ),
            (json!({"ports": [{"port": 80}], "ipFamilies": ["IPv4", "IPv6"]}), &["spec.ipFamilyPolicy: Invalid value"]),
            (
                json!({"ports": [{"port": 80}], "sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 86401}}}),
                &["spec.sessionAffinityConfig.clientIP.timeoutSeconds: Invalid value"],
            ),
            (json!({"ports": [{"port": 80}], "externalIPs": ["127.0.0.1"]}), &["spec.externalIPs[0]: Invalid value"]),
        ];
        for (spec, expected) in cases {
            assert_eq!(errors_for(spec.clone()), *expected, "{spec}");
        }
    }

    #[test]
    fn update_preserves_allocated_ips_and_ports() {
        let mut old = service(
            json!({"type": "NodePort", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80, "nodePort": 30001}]}),
        );
        old["metadata"]["resourceVersion"] = "1".into();
        let mut new = service(json!({"type": "NodePort", "ports": [{"port": 80}]}));
        crate::prepare_for_update("", "Service", None, &mut new, &old);
        assert_eq!(new["spec"], old["spec"]);

        new["spec"]["type"] = "ClusterIP".into();
        crate::prepare_for_update("", "Service", None, &mut new, &old);
        assert!(new["spec"]["ports"][0].get("nodePort").is_none(), "{new}");

        new["metadata"]["resourceVersion"] = "1".into();
        new["spec"]["clusterIP"] = "10.0.0.2".into();
        new["spec"]["clusterIPs"] = json!(["10.0.0.2"]);
        new["spec"].as_object_mut().expect("a map").remove("externalTrafficPolicy");
        let errors = crate::validate_update("", "Service", None, &new, &old);
        assert_eq!(errors.to_string(), "spec.clusterIPs[0]: Invalid value: [\"10.0.0.2\"]: may not change once set");
    }

    #[test]
    fn health_check_node_port_is_immutable_and_topology_annotations_must_match() {
        let load_balancer = |port: u16| {
            let mut object = service(
                json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": port,
                "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "ports": [{"port": 80}]}),
            );
            object["metadata"]["resourceVersion"] = "1".into();
            object
        };
        let errors = crate::validate_update("", "Service", None, &load_balancer(30001), &load_balancer(30002));
        assert_eq!(errors.to_string(), "spec.healthCheckNodePort: Forbidden: field is immutable");

        let mut object = service(json!({"ports": [{"port": 80}]}));
        object["metadata"]["annotations"] = json!({
            "service.kubernetes.io/topology-mode": "Auto", "service.kubernetes.io/topology-aware-hints": "Disabled"});
        let errors = crate::validate_create("", "Service", &object).to_string();
        assert!(errors.contains("must match annotations[service.kubernetes.io/topology-aware-hints]"), "{errors}");
    }
}
