//! The `PodTopologyLabels` plugin: a Pod that is created with `spec.nodeName` gets its node's zone and region labels. A
//! Pod that the scheduler binds gets them at binding time instead.

use apimachinery::json::str_at;
use auth::ObjectReader;
use serde_json::{Value, json};

use crate::Request;

const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

/// Copies the node's topology labels to a new Pod, overwriting the Pod's own values.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    if !request.creates("pods") {
        return;
    }

    let Some(pod) = request.object.as_deref_mut() else { return };
    let name = str_at(pod, "/spec/nodeName");
    if name.is_empty() {
        return;
    }

    let Some(node) = reader.get("", "nodes", "", name) else { return };
    let labels = node.pointer("/metadata/labels").and_then(Value::as_object);
    let topology = labels.into_iter().flatten().filter(|(key, _)| TOPOLOGY_LABELS.contains(&key.as_str()));
    for (key, value) in topology {
        let pod_labels = &mut pod["metadata"]["labels"];
        if !pod_labels.is_object() {
            *pod_labels = json!({});
        }
        pod_labels[key.as_str()] = value.clone();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use auth::UserInfo;

    use super::*;
    use crate::Operation;

    struct Nodes(Value);

    impl ObjectReader for Nodes {
        fn get(&self, _: &str, resource: &str, _: &str, name: &str) -> Option<Arc<Value>> {
            (resource == "nodes" && self.0["metadata"]["name"] == name).then(|| Arc::new(self.0.clone()))
        }

        fn list(&self, _: &str, _: &str, _: Option<&str>) -> Vec<Arc<Value>> {
            Vec::new()
        }
    }

    #[test]
    fn pod_created_on_node_gets_its_topology_labels() {
        let labels = json!({"topology.kubernetes.io/zone": "z1", "topology.kubernetes.io/region": "r", "other": "x"});
        let nodes = Nodes(json!({"metadata": {"name": "n", "labels": labels}}));
        let labels_after_admission = |operation: Operation, node: &str| {
            let pod_labels = json!({"app": "a", "topology.kubernetes.io/zone": "mine"});
            let mut pod = json!({"metadata": {"labels": pod_labels}, "spec": {"nodeName": node}});
            let user = UserInfo::default();
            let mut request = Request {
                user: &user,
                operation,
                group: "",
                version: "v1",
                resource: "pods",
                subresource: "",
                kind: "Pod",
                namespace: "default",
                name: "p",
                object: Some(&mut pod),
                old: None,
                dry_run: false,
                options: &Value::Null,
            };
            admit(&mut request, &nodes);
            pod["metadata"]["labels"].take()
        };

        let pod_labels = json!({"app": "a", "topology.kubernetes.io/zone": "mine"});
        assert_eq!(
            labels_after_admission(Operation::Create, "n"),
            json!({"app": "a", "topology.kubernetes.io/zone": "z1", "topology.kubernetes.io/region": "r"})
        );

        assert_eq!(
            labels_after_admission(Operation::Create, ""),
            pod_labels,
            "an unscheduled Pod is labelled at binding time"
        );
        assert_eq!(labels_after_admission(Operation::Create, "deleted"), pod_labels);
        assert_eq!(labels_after_admission(Operation::Update, "n"), pod_labels);
    }
}
