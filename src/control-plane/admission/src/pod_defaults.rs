//! The `DefaultTolerationSeconds` and `TaintNodesByCondition` plugins: Pods tolerate a not-ready or unreachable node
//! for a limited time, and new Nodes are tainted as not ready.

use apimachinery::json::str_field;
use serde_json::{Value, json};

use crate::Request;

/// How long a Pod stays bound to a not-ready or unreachable node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultTolerationSeconds {
    /// For the taint `node.kubernetes.io/not-ready`.
    pub not_ready: u32,
    /// For the taint `node.kubernetes.io/unreachable`.
    pub unreachable: u32,
}

impl Default for DefaultTolerationSeconds {
    fn default() -> Self {
        Self { not_ready: 300, unreachable: 300 }
    }
}

/// Adds the default tolerations to a Pod, or the not-ready taint to a new Node.
pub fn admit(request: &mut Request<'_>, defaults: DefaultTolerationSeconds) {
    if request.creates("nodes")
        && let Some(node) = request.object.as_deref_mut()
    {
        append_to_spec(node, "taints", &json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}));
    }

    let changes_pod = request.group.is_empty() && request.resource == "pods" && request.subresource.is_empty();
    if !changes_pod {
        return;
    }

    let Some(pod) = request.object.as_deref_mut() else { return };
    for (key, seconds) in
        [("node.kubernetes.io/not-ready", defaults.not_ready), ("node.kubernetes.io/unreachable", defaults.unreachable)]
    {
        let tolerated = pod["spec"]["tolerations"].as_array().into_iter().flatten().any(|toleration| {
            let tolerated_key = str_field(toleration, "key");
            let effect = str_field(toleration, "effect");
            (tolerated_key == key || tolerated_key.is_empty()) && matches!(effect, "" | "NoExecute")
        });
        if !tolerated {
            let toleration =
                json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
            append_to_spec(pod, "tolerations", &toleration);
        }
    }
}

fn append_to_spec(object: &mut Value, list: &str, item: &Value) {
    if object["spec"].is_null() {
        object["spec"] = json!({});
    }
    if !object["spec"].is_object() {
        return;
    }
    if object["spec"][list].is_null() {
        object["spec"][list] = json!([]);
    }
    if let Some(items) = object["spec"][list].as_array_mut().filter(|items| !items.contains(item)) {
        items.push(item.clone());
    }
}
