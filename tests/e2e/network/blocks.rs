//! Blocks of Pod IPs on demand.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::lab::{Lab, items};

const ANNOTATION: &str = "coracle.dev/additional-pod-cidrs";
const IMAGE: &str = "coracle.local/hello-http:v1";
/// More Pods than one /24 has IPs.
const PODS: usize = 260;

fn node(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
}

#[test]
fn full_node_gets_another_block_and_deleted_node_frees_its_own() {
    let Some(lab) = Lab::up(1, &["--cluster-cidr", "10.32.0.0/22"]) else { return };
    lab.import("hello-http.wasm", IMAGE);
    let labels = json!({"app": "many"});
    let replica_set = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "many"},
        "spec": {"replicas": PODS, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": {
            "nodeName": "n1", "automountServiceAccountToken": false, "containers": [{"name": "hello", "image": IMAGE}],
        }}},
    });

    lab.apply(&replica_set.to_string());
    lab.wait_for(&format!("jsonpath={{.status.readyReplicas}}={PODS}"), "replicaset/many");

    let pods = lab.get(&["pods"]);
    let ips: BTreeSet<&str> = items(&pods).iter().filter_map(|pod| pod["status"]["podIP"].as_str()).collect();
    assert_eq!(ips.len(), PODS);
    assert_eq!(lab.get(&["node/n1"])["metadata"]["annotations"][ANNOTATION], "10.32.1.0/24");
    let last = ips.last().filter(|ip| ip.starts_with("10.32.1.")).expect("a Pod in the second block");
    assert!(lab.node(0).sh(&format!("curl -sS --noproxy '*' --max-time 30 {last}:8080")).starts_with("Hello"));

    assert_node_cannot_claim_blocks(&lab);

    for (name, block) in [("a", "10.32.2.0/24"), ("b", "10.32.3.0/24")] {
        lab.apply(&node(name).to_string());
        lab.wait_for(&format!("jsonpath={{.spec.podCIDR}}={block}"), &format!("node/{name}"));
    }
    lab.apply(&node("c").to_string());
    lab.poll(|| {
        let events = lab.kubectl(&["get", "events", "--field-selector", "reason=CIDRNotAvailable"]);
        if events.contains("Node c status is now: CIDRNotAvailable") { Ok(()) } else { Err(events) }
    });
    lab.kubectl(&["delete", "node/a"]);
    lab.wait_for("jsonpath={.spec.podCIDR}=10.32.2.0/24", "node/c");
}

fn assert_node_cannot_claim_blocks(lab: &Lab) {
    let assert_forbidden = |name: &str, arguments: &[&str], input: &Value| {
        let user = ["--as", &format!("system:node:{name}"), "--as-group", "system:nodes"];
        let output = lab.try_kubectl_with(&[arguments, &user].concat(), &input.to_string());
        assert!(String::from_utf8_lossy(&output.stderr).contains("its Pod CIDRs"), "{arguments:?} {input}: {output:?}");
    };

    for value in [json!("10.32.3.0/24"), Value::Null] {
        let patch = json!({"metadata": {"annotations": {ANNOTATION: value}}});
        assert_forbidden("n1", &["patch", "node/n1", "--type=merge", "--patch-file=/dev/stdin"], &patch);
    }
    let mut own = lab.get(&["node/n1"]);
    own["metadata"] =
        json!({"name": "n1", "labels": own["metadata"]["labels"], "annotations": {ANNOTATION: "10.32.3.0/24"}});
    assert_forbidden("n1", &["replace", "--raw", "/api/v1/nodes/n1/status", "-f", "-"], &own);

    let (mut annotated, mut with_cidr) = (node("n9"), node("n9"));
    annotated["metadata"]["annotations"] = json!({ANNOTATION: "10.32.0.0/24"});
    with_cidr["spec"] = json!({"podCIDR": "10.32.0.0/24"});
    for node in [annotated, with_cidr] {
        assert_forbidden("n9", &["create", "--validate=false", "-f", "-"], &node);
    }
}
