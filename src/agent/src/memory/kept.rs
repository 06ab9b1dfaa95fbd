//! What of an object is kept, and what for. Pure.
//!
//! Each change of what is kept is written to the disk. So what changes all the time, and is found out anew by a node that
//! starts, is not.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value};

/// Conditions that a kubelet finds out by itself.
const KUBELETS_OWN: [&str; 5] =
    ["Ready", "ContainersReady", "Initialized", "PodReadyToStartContainers", "PodScheduled"];

/// Leaves of `object`, which answers `question`, what a node needs that starts.
pub fn keep(question: &str, object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    // They differ between lists and events.
    forget(fields, &["kind", "apiVersion"]);
    let mut metadata = fields.get_mut("metadata").and_then(Value::as_object_mut);
    if let Some(metadata) = &mut metadata {
        forget(metadata, &["managedFields", "resourceVersion"]);
    }
    match (resource(question), fields.get_mut("status").and_then(Value::as_object_mut)) {
        ("nodes", Some(status)) => {
            forget(status, &["conditions", "images", "nodeInfo", "volumesInUse", "volumesAttached"])
        }
        ("pods", Some(status)) => keep_status(status),
        ("endpointslices", _) => keep_endpoints(fields),
        _ => {}
    }
}

fn forget(fields: &mut Map<String, Value>, names: &[&str]) {
    names.iter().for_each(|name| drop(fields.remove(*name)));
}

/// Of a pod's status: whether it has ended, where it is, what it was promised, and what others than the kubelet said.
fn keep_status(status: &mut Map<String, Value>) {
    for statuses in ["containerStatuses", "initContainerStatuses"] {
        for container in status.get_mut(statuses).and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(fields) = container.as_object_mut() {
                fields.retain(|name, _| name == "name" || name == "resources");
            }
        }
    }
    forget(status, &["ephemeralContainerStatuses", "observedGeneration"]);
    if let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) {
        conditions.retain(|condition| !KUBELETS_OWN.iter().any(|own| condition["type"] == *own));
    }
}

/// Of endpoints: which there are. Those that cannot be reached are passed over by who tries.
fn keep_endpoints(slice: &mut Map<String, Value>) {
    if let Some(metadata) = slice.get_mut("metadata").and_then(Value::as_object_mut) {
        forget(metadata, &["generation", "annotations"]);
    }
    for endpoint in slice.get_mut("endpoints").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(fields) = endpoint.as_object_mut() {
            forget(fields, &["conditions"]);
        }
    }
}

/// The questions whose answers are kept as long as `object` is.
pub fn leads_to(question: &str, object: &Value) -> Vec<String> {
    let of = |place: &str| object.pointer(place).and_then(Value::as_str).unwrap_or_default();
    let (namespace, uid) = (of("/metadata/namespace"), of("/metadata/uid"));
    match resource(question) {
        "pods" => {
            let pod: Pod = serde_json::from_value(object.clone()).unwrap_or_default();
            let needed = kubelet::required_objects(&pod).into_iter().map(|(resource, name)| match resource {
                "runtimeclasses" => format!("{resource}//{name}"),
                _ => format!("{resource}/{namespace}/{name}"),
            });
            needed.chain([format!("tokens/{namespace}/{uid}")]).collect()
        }
        "persistentvolumeclaims" => vec![format!("persistentvolumes//{}", of("/spec/volumeName"))],
        _ => Vec::new(),
    }
}

/// Whether the answer is kept for the sake of pods, and not for its own.
pub fn is_for_others(question: &str) -> bool {
    !matches!(resource(question), "pods" | "nodes" | "services" | "endpointslices")
}

/// Whether nobody may find it on the disk any more when it has changed or is gone.
pub fn is_secret(question: &str) -> bool {
    resource(question) == "secrets"
}

/// Whether a new answer in the place of another is not worth a write of its own: tokens are renewed all the time.
pub fn can_wait(question: &str) -> bool {
    resource(question) == "tokens"
}

fn resource(question: &str) -> &str {
    question.split('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_changes_while_nothing_happens_is_not_kept() {
        let kept = |question: &str, mut object: Value| {
            keep(question, &mut object);
            object
        };
        let pod = |version: &str, ready: &str, phase: &str| {
            kept(
                "pods//n",
                json!({"metadata": {"name": "p", "resourceVersion": version}, "spec": {}, "status": {"phase": phase,
                    "conditions": [{"type": "Ready", "status": ready}, {"type": "example.com/gate", "status": "True"}],
                    "containerStatuses": [{"name": "c", "ready": ready == "True", "restartCount": version}]}}),
            )
        };
        assert_eq!(pod("1", "True", "Running"), pod("2", "False", "Running"));
        assert_ne!(pod("1", "True", "Running"), pod("1", "True", "Succeeded"));
        assert_eq!(pod("1", "True", "Running")["status"]["conditions"][0]["type"], "example.com/gate");
        let slice = |time: &str, address: &str| {
            kept(
                "endpointslices//",
                json!({"metadata": {"name": "s", "annotations": {"endpoints.kubernetes.io/last-change-trigger-time": time}},
                    "endpoints": [{"addresses": [address], "conditions": {"ready": time == "1"}}]}),
            )
        };
        assert_eq!(slice("1", "a"), slice("2", "a"));
        assert_ne!(slice("1", "a"), slice("1", "b"));
        let node = |beat: &str| kept("nodes//n", json!({"status": {"conditions": [{"lastHeartbeatTime": beat}]}}));
        assert_eq!(node("1"), node("2"));
    }

    #[test]
    fn a_pod_leads_to_all_that_it_needs() {
        let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"}, "spec": {"runtimeClassName": "wasm",
            "containers": [{"name": "c", "envFrom": [{"configMapRef": {"name": "map"}}]}],
            "volumes": [{"name": "s", "secret": {"secretName": "key"}}, {"name": "e", "ephemeral": {}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]}});
        let mut found = leads_to("pods//n", &pod);
        found.sort_unstable();
        let wanted = [
            "configmaps/n/map",
            "persistentvolumeclaims/n/data",
            "persistentvolumeclaims/n/p-e",
            "runtimeclasses//wasm",
            "secrets/n/key",
            "tokens/n/u",
        ];
        assert_eq!(found, wanted);
        let claim = json!({"metadata": {"namespace": "n"}, "spec": {"volumeName": "v"}});
        assert_eq!(leads_to("persistentvolumeclaims/n/data", &claim), ["persistentvolumes//v"]);
    }
}
