//! Builders of API objects. A Service's port for each protocol is named after that protocol.

use apimachinery::load_balancer::CONDITION;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use serde_json::{Value, from_value, json};

/// The name of the node under test.
pub const NODE: &str = "here";

pub fn service(name: &str, spec: Value) -> Service {
    from_value(json!({"metadata": {"namespace": "default", "name": name}, "spec": spec})).expect("a Service")
}

/// A TCP and a UDP port. A `node_port` of 0 is none.
pub fn ports(port: u16, node_port: u16) -> Value {
    let port = |name: &str| json!({"name": name, "protocol": name, "port": port, "nodePort": node_port});
    json!([port("TCP"), port("UDP")])
}

/// Adds the status that a controller such as MetalLB writes.
pub fn with_ingress(service: Service, ingress: Value) -> Service {
    Service { status: from_value(json!({"loadBalancer": {"ingress": ingress}})).expect("a status"), ..service }
}

/// Adds the status with which the built-in load balancer assigns a TCP port to the nodes with `ips`.
pub fn with_built_in_ingress(service: Service, ips: &[&str], port: u16) -> Service {
    let ingress = |ip| json!({"ip": ip, "ipMode": "Proxy", "ports": [{"port": port, "protocol": "TCP"}]});
    let condition = json!({
        "type": CONDITION, "status": "True", "reason": "Ensured", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let status =
        json!({"conditions": [condition], "loadBalancer": {"ingress": ips.iter().map(ingress).collect::<Value>()}});
    Service { status: from_value(status).expect("a status"), ..service }
}

/// The only slice of `service`.
pub fn slice(service: &str, target_port: u16, endpoints: &[Value]) -> EndpointSlice {
    let ports = ["TCP", "UDP", "SCTP"].map(|name| json!({"name": name, "protocol": name, "port": target_port}));
    let metadata = json!({"namespace": "default", "name": service, "labels": {"kubernetes.io/service-name": service}});
    from_value(json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints}))
        .expect("an EndpointSlice")
}

/// A ready endpoint on this node.
pub fn local(ip: &str) -> Value {
    json!({"addresses": [ip], "nodeName": NODE})
}

/// A ready endpoint on another node.
pub fn remote(ip: &str) -> Value {
    json!({"addresses": [ip], "nodeName": "there"})
}

pub fn starting(mut endpoint: Value) -> Value {
    endpoint["conditions"] = json!({"ready": false});
    endpoint
}

pub fn draining(mut endpoint: Value) -> Value {
    endpoint["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    endpoint
}
