//! Adds the objects that a cluster would create, so that the ingress controller does not report their absence.

use std::collections::{BTreeMap, BTreeSet};

use api_client::ObjectKey;
use apimachinery::{
    cidr::IpNet,
    json::{array_at, array_field, str_at},
};
use ingress_config::ProxyStatus;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use super::{
    routes::{self, Backend},
    site::{Object, Site},
};

const NODE: &str = "stand-in";
/// A documentation address.
const NODE_IP: &str = "192.0.2.1";

/// Returns a node that runs the proxy, all namespaces, and a Pod for each Service with a known workload.
pub fn cluster_objects(site: &Site, pod_cidrs: &[IpNet]) -> Vec<Value> {
    // The proxy's source IP, which an `ipBlock` can admit, is in the node's block.
    let block = pod_cidrs.first().map(|cidr| format!("{}/24", cidr.network()));
    let ports = json!({"ports": {"80": {"hostPort": 80}, "443": {"hostPort": 443}}});
    let annotations = BTreeMap::from([(ProxyStatus::ANNOTATION, ports.to_string())]);
    let mut objects = vec![json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": NODE, "annotations": annotations},
        "spec": {"podCIDR": block},
        "status": {
            "addresses": [{"type": "InternalIP", "address": NODE_IP}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })];

    let namespaces: BTreeSet<&str> = site.objects.iter().map(|object| object.id.namespace.as_str()).collect();
    objects.extend(namespaces.into_iter().filter(|name| !name.is_empty()).map(|name| site.namespace(name)));
    for service in site.all("", "Service") {
        objects.extend(site.selected_template(service).map(|template| pod(service, template)));
    }
    objects
}

fn pod(service: &Object, template: &Value) -> Value {
    let name = format!("{}-{NODE}", service.id.name);
    let ports: Vec<&Value> = container_ports(template).collect();
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": service.id.namespace, "name": name, "labels": template["metadata"]["labels"]},
        "spec": {"hostNetwork": template["spec"]["hostNetwork"], "containers": [{"name": NODE, "ports": ports}]},
    })
}

pub fn container_ports(template: &Value) -> impl Iterator<Item = &Value> {
    array_at(template, "/spec/containers").iter().flat_map(|container| array_field(container, "ports"))
}

/// Returns the Services that routes name and that the site lacks, with the ports that the routes use.
pub fn missing_services(site: &Site) -> Vec<Value> {
    let mut services = BTreeMap::<(&str, &str), Vec<Value>>::new();
    for route in site.objects.iter().filter(|object| routes::is_route(object)) {
        let protocol = if route.id.kind == "UDPRoute" { "UDP" } else { "TCP" };
        for Backend { namespace, name, port } in routes::backends(route) {
            let number = port.as_u64().unwrap_or(80);
            let entry = json!({"name": port.as_str(), "port": number, "protocol": protocol});
            services.entry((namespace, name)).or_default().push(entry);
        }
    }

    services.retain(|(namespace, name), _| site.find("", "Service", namespace, name).is_none());
    let services = services.into_iter().map(|((namespace, name), ports)| {
        let metadata = json!({"namespace": namespace, "name": name});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": ports}})
    });
    services.collect()
}

/// Returns the object from which cert-manager, Sealed Secrets or External Secrets creates a Secret.
pub fn generator<'a>(site: &'a Site, secret: &ObjectKey) -> Option<&'a Object> {
    let name = secret.name.as_str();
    site.objects.iter().filter(|object| object.id.namespace == secret.namespace).find(|object| {
        match object.id.kind.as_str() {
            "Certificate" => object.spec()["secretName"] == name,
            "SealedSecret" | "ExternalSecret" => match str_at(object.spec(), "/target/name") {
                "" => object.id.name == name,
                target => target == name,
            },
            "Ingress" if object.has_metadata_key("cert-manager.io/") => {
                array_field(object.spec(), "tls").iter().any(|entry| entry["secretName"] == name)
            }
            "Gateway" if object.has_metadata_key("cert-manager.io/") => {
                let listeners = array_field(object.spec(), "listeners").iter();
                listeners
                    .flat_map(|listener| array_at(listener, "/tls/certificateRefs"))
                    .any(|entry| entry["name"] == name)
            }
            _ => false,
        }
    })
}

/// Returns a Secret that is valid as a certificate, as a CA and as an htpasswd file. The certificate covers every host of the site's
/// Ingresses.
pub fn secret(site: &Site, key: &ObjectKey) -> Option<Value> {
    let rules = site.all(routes::NETWORKING_GROUP, "Ingress").flat_map(|ingress| array_field(ingress.spec(), "rules"));
    let hosts = rules.filter_map(|rule| rule["host"].as_str()).filter(|host| host.is_ascii());
    let hosts: BTreeSet<String> = hosts.chain([NODE]).map(str::to_owned).collect();
    let generated = rcgen::generate_simple_self_signed(Vec::from_iter(hosts)).ok()?;

    let certificate = encode(&generated.cert.pem());
    let data = json!({
        "tls.crt": certificate, "tls.key": encode(&generated.signing_key.serialize_pem()), "ca.crt": certificate,
        "auth": encode("user:{PLAIN}password"),
    });
    let metadata = json!({"namespace": key.namespace, "name": key.name});
    Some(json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}))
}

fn encode(text: &str) -> Value {
    json!(ByteString(text.into()))
}
