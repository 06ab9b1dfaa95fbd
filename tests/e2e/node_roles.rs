//! The labels and taints of nodes.

use crate::cluster::Cluster;

const LABEL: &str = "node-role.kubernetes.io/control-plane";

fn wait_for_roles(cluster: &Cluster, expected: &str) {
    cluster.poll(|| {
        let row = cluster.kubectl(&["get", "node", "node", "--no-headers"]);
        if row.split_whitespace().nth(2) == Some(expected) { Ok(()) } else { Err(row) }
    });
}

#[test]
fn server_labels_its_own_node_and_kubelets_cannot() {
    let cluster = Cluster::up();
    wait_for_roles(&cluster, "control-plane");

    // A Node of an earlier release has no label.
    cluster.kubectl(&["label", "node", "node", &format!("{LABEL}-"), "node-role.kubernetes.io/edge="]);
    wait_for_roles(&cluster, "control-plane,edge");

    cluster.apply("{apiVersion: v1, kind: Node, metadata: {name: other}}");
    let as_kubelet = ["--as=system:node:other", "--as-group=system:nodes"];
    let claimed = cluster.try_kubectl(&[&as_kubelet[..], &["label", "node", "other", &format!("{LABEL}=")]].concat());
    let error = String::from_utf8_lossy(&claimed.stderr);
    assert!(error.contains("is not allowed to modify labels"), "{error}");
    assert_eq!(cluster.field("node/other", ".metadata.labels"), "");
}

#[test]
fn labels_apply_at_every_start_and_taints_only_at_registration() {
    let mut cluster =
        Cluster::up_with(&["--node-label", "site=a,rack=1", "--node-taint", "edge=true:PreferNoSchedule"]);
    let taints = |cluster: &Cluster| cluster.field("node/node", ".spec.taints[?(@.effect==\"PreferNoSchedule\")].key");
    assert_eq!(cluster.field("node/node", ".metadata.labels['site','rack']"), "a 1");
    assert_eq!(taints(&cluster), "edge");

    cluster.stop();
    cluster.add_arguments(&["--node-label=site=b", "--node-taint=late:PreferNoSchedule", "--provider-id=test://1"]);
    cluster.start();
    cluster.wait_for("jsonpath={.spec.providerID}=test://1", "node/node");
    assert_eq!(cluster.field("node/node", ".metadata.labels.site"), "b");
    assert_eq!(taints(&cluster), "edge");
}
