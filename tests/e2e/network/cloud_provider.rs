//! Nodes with an external cloud provider. The test sends the requests of a cloud controller manager, under its service accounts.

use serde_json::{Value, json};

use super::lab::{Kind, Lab, PORTS, Pod, PodSpec, Protocol, has_condition};

const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn provider_owns_nodes_load_balancers_and_routes() {
    let Some(mut lab) = Lab::new(2) else { return };
    lab.node_flags = vec!["--cloud-provider=external".to_owned()];
    lab.start(&[]);
    // Unlike a controller, `kubectl patch` reads the object first.
    lab.kubectl(&["create", "clusterrole", "reader", "--verb=get", "--resource=nodes/status,services/status"]);
    lab.kubectl(&["create", "clusterrolebinding", "reader", "--clusterrole=reader", "--group=system:serviceaccounts"]);
    let user = "--as=system:serviceaccount:kube-system:node-controller";
    wait_until_kubectl_succeeds(&lab, &["get", "node", "n1", "--subresource=status", user]);

    for (node, external_ip) in [("n1", "203.0.113.1"), ("n2", "203.0.113.2")] {
        initialize_node(&lab, node, external_ip);
    }
    let pods = lab.start_pods(&[PodSpec::new("first", Kind::Wasm, 0), PodSpec::new("second", Kind::Wasm, 1)]);
    lab.reach(&pods[0], Protocol::Tcp, pods[1].address());
    assign_load_balancer(&lab);

    let node_ip = lab.node(1).ipv4.to_string();
    lab.stop_node(1);
    lab.node_flags.extend(["--cloud-routes".to_owned(), format!("--node-ip={node_ip}")]);
    set_network_unavailable(&lab, "True", "NoRouteCreated");
    lab.start_node(1);
    let annotation = r"jsonpath={.metadata.annotations.alpha\.kubernetes\.io/provided-node-ip}";
    lab.wait_for(&format!("{annotation}={node_ip}"), "node/n2");
    create_routes(&lab, &pods);

    assert_eq!(lab.field("node/n2", ".status.addresses[*].address"), "203.0.113.2 n2.cloud.invalid");
    assert_eq!(lab.field("service/web", ".status.loadBalancer.ingress[*].ip"), "203.0.113.80");
    wait_until_kubectl_succeeds(&lab, &["logs", "second"]);
}

fn wait_until_kubectl_succeeds(lab: &Lab, arguments: &[&str]) {
    lab.poll(|| {
        let output = lab.try_kubectl_with(arguments, "");
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    });
}

fn patch_as(lab: &Lab, controller: &str, arguments: &[&str], patch: &Value) {
    let user = format!("--as=system:serviceaccount:kube-system:{controller}");
    lab.kubectl(&[&["patch", &user, "-p", &patch.to_string()], arguments].concat());
}

/// The provider knows no InternalIP, as on a server without a private network.
fn initialize_node(lab: &Lab, node: &str, external_ip: &str) {
    let object = lab.get(&["node", node]);
    let taints = object["spec"]["taints"].as_array().expect("taints");
    assert!(taints.contains(&json!({"key": UNINITIALIZED, "value": "true", "effect": "NoSchedule"})), "{object}");
    assert!(object["metadata"]["annotations"]["coracle.dev/load-balancer"].is_null(), "{object}");

    let patch = json!({
        "metadata": {"labels": {"topology.kubernetes.io/zone": "east", "node.kubernetes.io/instance-type": "small"}},
        "spec": {"providerID": format!("test://{node}"), "taints": null},
    });
    patch_as(lab, "node-controller", &["node", node], &patch);

    let addresses = json!([
        {"$patch": "replace"},
        {"type": "ExternalIP", "address": external_ip},
        {"type": "Hostname", "address": format!("{node}.cloud.invalid")},
    ]);
    patch_as(
        lab,
        "node-controller",
        &["node", node, "--subresource=status"],
        &json!({"status": {"addresses": addresses}}),
    );
}

/// The service controller also adds its finalizer through the status.
fn assign_load_balancer(lab: &Lab) {
    let spec =
        json!({"type": "LoadBalancer", "selector": {"app": "second"}, "ports": [{"port": 80, "targetPort": PORTS[0]}]});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}).to_string());

    let finalizer = "service.kubernetes.io/load-balancer-cleanup";
    let patch = json!({
        "metadata": {"finalizers": [finalizer]},
        "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.80"}]}},
    });
    patch_as(lab, "service-controller", &["service", "web", "--subresource=status"], &patch);
    assert_eq!(lab.field("service/web", ".metadata.finalizers[*]"), finalizer);

    lab.router.sh(&format!("ip route add 203.0.113.80 via {}", lab.node(0).ipv4));
    assert_eq!(lab.reach(&lab.client, Protocol::Tcp, ([203, 0, 113, 80], 80).into()).name, "second");
}

fn set_network_unavailable(lab: &Lab, status: &str, reason: &str) {
    let patch = json!({"status": {"conditions": [{"type": "NetworkUnavailable", "status": status, "reason": reason}]}});
    patch_as(lab, "route-controller", &["node", "n2", "--subresource=status"], &patch);
}

fn create_routes(lab: &Lab, pods: &[Pod]) {
    lab.poll(|| {
        let route = lab.node(1).try_sh(&format!("ip route get {}", pods[0].ip))?;
        if route.contains(&format!("via {} ", lab.router.ipv4)) { Ok(()) } else { Err(route) }
    });
    assert!(has_condition(&lab.get(&["node", "n2"]), "NetworkUnavailable"));

    for node in [lab.node(0), lab.node(1)] {
        let block = lab.field(&format!("node/{}", node.name), ".spec.podCIDR");
        lab.router.sh(&format!("ip route add {block} via {}", node.ipv4));
    }
    set_network_unavailable(lab, "False", "RouteCreated");
    assert_eq!(lab.reach(&pods[1], Protocol::Tcp, pods[0].address()).source, pods[1].ip);
}
