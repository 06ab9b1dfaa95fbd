//! The control plane's part of dynamic resource allocation (DRA). The Node has no kubelet, and the tests act as the driver.

use serde_json::{Value, json};

use crate::cluster::Cluster;

const BOUND: &str = "jsonpath={.spec.nodeName}=n";

/// Starts a server with a Node and the DeviceClass `gpu`, which provides the extended resource `d.test/gpu`.
fn server(devices: &Value) -> Cluster {
    let cluster = Cluster::server();
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
        "status": {"capacity": {"pods": "10"}}});
    cluster.apply(&node.to_string());
    apply(&cluster, "DeviceClass", "gpu", &json!({"extendedResourceName": "d.test/gpu"}));
    publish(&cluster, devices);
    cluster.wait_for("create", "serviceaccount/default");
    cluster
}

fn apply(cluster: &Cluster, kind: &str, name: &str, spec: &Value) {
    let version = if kind == "Pod" { "v1" } else { "resource.k8s.io/v1" };
    cluster.apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
}

fn publish(cluster: &Cluster, devices: &Value) {
    let pool = json!({"name": "n", "generation": 1, "resourceSliceCount": 1});
    let spec = json!({"driver": "d.test", "nodeName": "n", "pool": pool, "devices": devices});
    apply(cluster, "ResourceSlice", "n", &spec);
}

fn pod_spec(resources: &Value) -> Value {
    json!({"tolerations": [{"operator": "Exists"}],
        "containers": [{"name": "c", "image": "coracle.local/none:v1", "resources": resources}]})
}

/// Creates a Pod and a claim of the same name, whose one request has these extra `fields`.
fn create_with_claim(cluster: &Cluster, name: &str, mut fields: Value) {
    fields["deviceClassName"] = "gpu".into();
    apply(cluster, "ResourceClaim", name, &json!({"devices": {"requests": [{"name": "r", "exactly": fields}]}}));
    let mut spec = pod_spec(&json!({}));
    spec["resourceClaims"] = json!([{"name": "gpu", "resourceClaimName": name}]);
    apply(cluster, "Pod", name, &spec);
}

fn patch_status(cluster: &Cluster, object: &str, status: &Value) {
    let patch = json!({"status": status}).to_string();
    cluster.kubectl(&["patch", object, "--subresource=status", "--type=merge", "-p", &patch]);
}

#[test]
fn extended_resource_claim_is_charged_once_and_deleted_when_its_pod_finishes() {
    let cluster = server(&json!([{"name": "d0"}, {"name": "d1"}]));
    let used = |count: u32| format!(r"jsonpath={{.status.used.requests\.d\.test/gpu}}={count}");
    cluster.kubectl(&["create", "quota", "q", "--hard=requests.d.test/gpu=2"]);
    cluster.wait_for(&used(0), "resourcequota/q");

    apply(&cluster, "Pod", "explicit", &pod_spec(&json!({"limits": {"d.test/gpu": "2"}})));
    cluster.wait_for(BOUND, "pod/explicit");
    let name = cluster.field("pod/explicit", ".status.extendedResourceClaimStatus.resourceClaimName");
    let claim = format!("resourceclaim/{name}");
    assert_eq!(cluster.field(&claim, ".status.allocation.devices.results[*].device"), "d0 d1");
    cluster.wait_for(&used(2), "resourcequota/q");

    // The implicit name passes the quota as a Pod, but not as a claim.
    publish(&cluster, &json!([{"name": "d0"}, {"name": "d1"}, {"name": "d2"}]));
    let implicit = json!({"limits": {"deviceclass.resource.kubernetes.io/gpu": "1"}});
    apply(&cluster, "Pod", "implicit", &pod_spec(&implicit));
    cluster.wait_for_events(&["exceeded quota: q, requested: requests.d.test/gpu=1"]);

    patch_status(&cluster, "pod/explicit", &json!({"phase": "Succeeded"}));
    cluster.wait_for("delete", &claim);
    cluster.wait_for(BOUND, "pod/implicit");
    cluster.wait_for(&used(1), "resourcequota/q");
}

#[test]
fn pod_is_bound_only_after_its_device_is_ready() {
    let device =
        |name: &str| json!({"name": name, "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]});
    let cluster = server(&json!([device("d0")]));
    let report = |device: &str, condition: &str| {
        let condition = json!({"type": condition, "status": "True", "reason": "Test", "message": "m",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"driver": "d.test", "pool": "n", "device": device, "conditions": [condition]});
        patch_status(&cluster, "resourceclaim/p", &json!({"devices": [status]}));
    };
    create_with_claim(&cluster, "p", json!({}));
    cluster.wait_for_events(&["p BindingConditionsPending: waiting for binding conditions for device on node n"]);

    publish(&cluster, &json!([device("d1")]));
    report("d0", "Broken");
    cluster.wait_for_events(&[r#"device binding failed: claim=p, reason=Test, message="m""#]);
    cluster.poll(|| match cluster.field("resourceclaim/p", ".status.allocation.devices.results[*].device") {
        device if device == "d1" => Ok(()),
        device => Err(format!("allocated {device:?}")),
    });
    assert_eq!(cluster.field("pod/p", ".spec.nodeName"), "");

    report("d1", "Attached");
    cluster.wait_for(BOUND, "pod/p");
}

#[test]
fn taint_on_a_shared_device_evicts_the_pods_that_do_not_tolerate_it() {
    let mut device = json!({"name": "d0", "allowMultipleAllocations": true, "capacity": {"memory": {"value": "3Gi"}}});
    let cluster = server(&json!([device]));
    for (name, seconds) in [("tolerant", None), ("brief", Some(1)), ("intolerant", Some(0))] {
        let toleration = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let request = json!({"capacity": {"requests": {"memory": "1Gi"}}, "tolerations": [toleration]});
        create_with_claim(&cluster, name, request);
        cluster.wait_for(BOUND, &format!("pod/{name}"));
    }

    device["taints"] = json!([{"key": "overheated", "effect": "NoExecute"}]);
    publish(&cluster, &json!([device]));
    assert_ne!(cluster.field("resourceslice/n", ".spec.devices[0].taints[0].timeAdded"), "");
    for pod in ["pod/intolerant", "pod/brief"] {
        cluster.wait_for("jsonpath={.metadata.deletionTimestamp}", pod);
        let reason = cluster.field(pod, r#".status.conditions[?(@.type=="DisruptionTarget")].reason"#);
        assert_eq!(reason, "DeletionByDeviceTaintManager");
    }
    assert_eq!(cluster.field("pod/tolerant", ".metadata.deletionTimestamp"), "");
}
