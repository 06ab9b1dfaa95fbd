//! Node-pressure conditions, admission and eviction. Thresholds that no host can satisfy simulate exhausted resources.

use serde_json::Value;

use crate::{
    cluster::{Cluster, coracle},
    manifest::Pod,
};

const REQUEST: &str = "resources: {requests: {memory: 1Mi}}";

fn pod(name: &str) -> Pod {
    Pod::http(name).grace(1).spec("nodeName: node")
}

fn wait_for_failure(cluster: &Cluster, name: &str) -> [String; 2] {
    cluster.wait_for("jsonpath={.status.phase}=Failed", &format!("pod/{name}"));
    ["reason", "message"].map(|field| cluster.field(&format!("pod/{name}"), &format!(".status.{field}")))
}

#[test]
fn memory_pressure_taints_node_and_rejects_or_evicts_pods() {
    let grace = "--eviction-soft-grace-period=memory.available=1s";
    let cluster = Cluster::up_with(&["--eviction-soft=memory.available<1000Ti", grace]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.wait_for("condition=MemoryPressure", "node/node");
    cluster.wait_for("jsonpath={.spec.taints[0].key}=node.kubernetes.io/memory-pressure", "node/node");
    let reason = cluster.field("node/node", ".status.conditions[?(@.type==\"MemoryPressure\")].reason");
    assert_eq!(reason, "KubeletHasInsufficientMemory");

    // Bypass the scheduler, which would leave the Pod pending.
    cluster.apply(&pod("plain"));
    let message = "Pod was rejected: The node had condition: [MemoryPressure]. ";
    assert_eq!(wait_for_failure(&cluster, "plain"), ["Evicted", message]);

    cluster.apply(&pod("promised").container(REQUEST));
    let [reason, message] = wait_for_failure(&cluster, "promised");
    let low = "The node was low on resource: memory. Threshold quantity: 1000Ti, available: ";
    assert!(reason == "Evicted" && message.starts_with(low), "{reason}: {message}");
    let condition = cluster.field("pod/promised", ".status.conditions[?(@.type==\"DisruptionTarget\")].reason");
    assert_eq!(condition, "TerminationByKubelet");
}

#[test]
fn disk_pressure_rejects_pods_and_removes_unused_images() {
    let cluster = Cluster::up_with(&["--eviction-hard=imagefs.available<1000Ti", "--image-minimum-gc-age=0"]);
    cluster.import("probe.wasm", "coracle.local/probe-http:v1");

    // This untags the first image. The tagged one is kept because it could not be pulled again.
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

    let names = cluster.poll(|| {
        let mut list = coracle();
        let list =
            list.args(["image", "list", "-o", "json", "--data-dir"]).arg(cluster.data()).output().expect("run command");
        let images: Vec<Value> = serde_json::from_slice(&list.stdout).expect("JSON array");
        match images.as_slice() {
            [image] => Ok(image["names"].clone()),
            _ => Err(format!("expected one image, got {images:?}")),
        }
    });
    assert_eq!(names, serde_json::json!(["coracle.local/probe-http:v1"]));

    cluster.wait_for("condition=DiskPressure", "node/node");
    cluster.apply(&pod("p").container(REQUEST));
    assert_eq!(
        wait_for_failure(&cluster, "p"),
        ["Evicted", "Pod was rejected: The node had condition: [DiskPressure]. "]
    );
}
