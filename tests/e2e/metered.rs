//! An agent with `--metered`.

use serde_json::json;

use crate::{cluster::Cluster, manifest::Pod, process::StdoutLines};

const IMAGE: &str = "coracle.local/probe-server:v1";

fn wait_for_lease_duration(cluster: &Cluster, seconds: u32) {
    let duration = format!("--for=jsonpath={{.spec.leaseDurationSeconds}}={seconds}");
    for condition in ["--for=create", &duration] {
        cluster.kubectl(&["wait", "-n", "kube-node-lease", "lease/node", condition, "--timeout=60s"]);
    }
}

fn renew_time(cluster: &Cluster) -> String {
    cluster.kubectl(&["get", "-n", "kube-node-lease", "lease/node", "-o", "jsonpath={.spec.renewTime}"])
}

#[test]
fn silent_metered_node_stays_ready_and_starts_pods() {
    let cluster = Cluster::split_with_environment(&["--metered"], &[("CORACLE_NODE_MONITOR_GRACE_PERIOD", "15s")]);
    cluster.import("probe-server.wasm", IMAGE);
    cluster.wait_for("condition=Ready", "node/node");
    wait_for_lease_duration(&cluster, 300);

    // An ordinary node falls silent after the metered one, so its grace period ends later.
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "ordinary"}}).to_string());
    let renewed = renew_time(&cluster);
    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    cluster.kubectl(&["patch", "node", "ordinary", "--subresource=status", "-p", &ready.to_string()]);
    cluster.wait_for_events(&["ordinary NodeNotReady"]);

    assert_eq!(renew_time(&cluster), renewed);
    let selector = "--field-selector=involvedObject.name=node,reason=NodeNotReady";
    assert_eq!(cluster.kubectl(&["get", "events", selector, "-o", "name"]), "");
    assert_eq!(cluster.field("node/node", r".metadata.annotations.coracle\.dev/peer-health"), "");

    cluster.apply(&Pod::http("web").image(IMAGE));
    cluster.wait_for("condition=Ready", "pod/web");
}

#[test]
fn starting_metered_agent_never_states_the_short_duration() {
    let mut cluster = Cluster::split_with(&["--metered"]);
    wait_for_lease_duration(&cluster, 300);
    cluster.stop_agent();
    let output = "--output=jsonpath={.spec.leaseDurationSeconds}{\"\\n\"}";
    let watch = ["get", "-n", "kube-node-lease", "lease/node", "--watch", "--request-timeout=60s", output];
    let mut durations = StdoutLines::spawn(cluster.kubectl_command(&watch));
    assert_eq!(durations.next().as_deref(), Some("300"));

    cluster.start_agent();

    assert_eq!(durations.next().as_deref(), Some("300"));
}

#[test]
fn metered_node_renews_at_the_usual_rate_under_a_leader_without_support() {
    let cluster = Cluster::split_with(&["--metered"]);
    wait_for_lease_duration(&cluster, 300);
    cluster.kubectl(&["wait", "-n", "kube-public", "configmap/coracle-cluster", "--for=create", "--timeout=60s"]);

    // A leader of an earlier release publishes the ConfigMap without this key.
    let publish = |value: Option<&str>| {
        let patch = json!({"data": {"meteredLeases": value}}).to_string();
        cluster.kubectl(&["patch", "-n", "kube-public", "configmap/coracle-cluster", "--type=merge", "-p", &patch]);
    };
    publish(None);
    wait_for_lease_duration(&cluster, 40);
    cluster.wait_for_events(&["node MeteredUnsupported"]);

    publish(Some("true"));
    wait_for_lease_duration(&cluster, 300);
}
