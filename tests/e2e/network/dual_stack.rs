//! The API objects and Pod environment of a dual-stack cluster.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::json;

use super::lab::{DUAL_STACK, Kind, Lab, PORTS, PodSpec, Protocol, items};

#[test]
fn nodes_pods_and_services_have_both_families() {
    let Some(lab) = Lab::up(1, &DUAL_STACK) else { return };
    let spec = PodSpec::new("web", Kind::Linux, 0);
    let mut manifest = lab.pod_manifest(&spec);
    let variables = manifest["spec"]["containers"][0]["env"].as_array_mut().expect("a list");
    for (name, path) in [("POD_IPS", "status.podIPs"), ("HOST_IPS", "status.hostIPs")] {
        variables.push(json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}));
    }
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {
        "ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"], "selector": {"app": "web"},
        "ports": [{"port": 80, "targetPort": PORTS[0]}],
    }});

    lab.apply(&json!({"apiVersion": "v1", "kind": "List", "items": [manifest, service]}).to_string());
    let pod = lab.attach_pods(&[spec]).remove(0);
    let (ipv4, ipv6) = (pod.ip, pod.ipv6.expect("a second Pod IP"));

    assert_eq!(lab.field("node/n1", ".spec.podCIDRs[*]"), "10.32.0.0/24 fd00:32::/64");
    assert_eq!(lab.field("node/n1", ".status.addresses[*].address"), "192.168.10.1 fd00:10::1 n1");
    assert_eq!(lab.field("pod/web", ".status.hostIPs[*].ip"), "192.168.10.1 fd00:10::1");
    let seen = lab.kubectl(&["exec", "web", "--", "sh", "-c", "echo $POD_IPS $HOST_IPS; grep web /etc/hosts"]);
    assert_eq!(seen, format!("{ipv4},{ipv6} 192.168.10.1,fd00:10::1\n{ipv4}\tweb\n{ipv6}\tweb\n"));

    for cluster_ip in lab.field("service/web", ".spec.clusterIPs[*]").split(' ') {
        let target = (cluster_ip.parse::<IpAddr>().expect("valid IP"), 80).into();
        lab.reach(lab.node(0), Protocol::Tcp, target);
    }
    let slices = lab.get(&["endpointslices", "-l", "kubernetes.io/service-name=web"]);
    let endpoints: BTreeSet<String> = items(&slices)
        .iter()
        .map(|slice| format!("{} {}", slice["addressType"], slice["endpoints"][0]["addresses"]))
        .collect();
    assert_eq!(endpoints, [format!("\"IPv4\" [\"{ipv4}\"]"), format!("\"IPv6\" [\"{ipv6}\"]")].into());
    lab.wait_for(&format!("jsonpath={{.subsets[0].addresses[0].ip}}={ipv6}"), "endpoints/web");
}
