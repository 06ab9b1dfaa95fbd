//! An agent with `--metered`.

use serde_json::json;

use crate::{
    cluster::Cluster,
    manifest::Pod,
    network::lab::{Kind, Lab, PORTS, PodSpec, Protocol},
    process::StdoutLines,
};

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
fn watches_of_a_metered_node_are_compressed() {
    const CHANGES: usize = 5;
    const PADDING_BYTES: usize = 100_000;
    let Some(mut lab) = Lab::up(2, &[]) else { return };
    lab.stop_node(1);
    lab.node_flags.push("--metered".to_owned());
    lab.start_node(1);
    lab.start_pods(&[PodSpec::new("web", Kind::Wasm, 1)]);
    let received = || {
        let link: serde_json::Value = serde_json::from_str(&lab.node(1).sh("ip -s -j link show eth0")).expect("JSON");
        link[0]["stats64"]["rx"]["bytes"].as_u64().expect("a counter")
    };
    let before = received();

    let ports = json!([{"port": PORTS[0]}]);
    for change in 1..=CHANGES {
        let annotations = json!({"padding": change.to_string().repeat(PADDING_BYTES)});
        let selector = json!({"app": if change == CHANGES { "web" } else { "other" }});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "annotations": annotations},
            "spec": {"selector": selector, "ports": ports}});
        lab.kubectl_with(&["apply", "--server-side", "--validate=false", "-f", "-"], &service.to_string());
    }
    lab.reach(lab.node(1), Protocol::Tcp, (lab.cluster_ip("web"), PORTS[0]).into());

    let bytes = received() - before;
    assert!(bytes < (CHANGES * PADDING_BYTES / 4) as u64, "the node has received {bytes} bytes");
}
