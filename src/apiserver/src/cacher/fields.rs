//! Field selector support: the selectable fields of each resource, besides `metadata.name` and `metadata.namespace`.

use serde_json::Value;

/// Pairs of field selector label and JSON pointer.
type Selectable = &'static [(&'static str, &'static str)];

const PODS: Selectable = &[
    ("spec.nodeName", "/spec/nodeName"),
    ("spec.restartPolicy", "/spec/restartPolicy"),
    ("spec.schedulerName", "/spec/schedulerName"),
    ("spec.serviceAccountName", "/spec/serviceAccountName"),
    ("spec.hostNetwork", "/spec/hostNetwork"),
    ("status.phase", "/status/phase"),
    ("status.podIP", "/status/podIP"),
    // Accepted as a selector, but always empty.
    ("status.podIPs", "/status/podIPs"),
    ("status.nominatedNodeName", "/status/nominatedNodeName"),
];

const EVENTS: Selectable = &[
    ("involvedObject.kind", "/involvedObject/kind"),
    ("involvedObject.namespace", "/involvedObject/namespace"),
    ("involvedObject.name", "/involvedObject/name"),
    ("involvedObject.uid", "/involvedObject/uid"),
    ("involvedObject.apiVersion", "/involvedObject/apiVersion"),
    ("involvedObject.resourceVersion", "/involvedObject/resourceVersion"),
    ("involvedObject.fieldPath", "/involvedObject/fieldPath"),
    ("reason", "/reason"),
    ("reportingComponent", "/reportingComponent"),
    ("source", "/source/component"),
    ("type", "/type"),
];

/// Boolean fields, which match `false` when absent.
const BOOLEANS: &[&str] = &["spec.hostNetwork", "spec.unschedulable"];
/// Numeric fields, which match `0` when absent.
const NUMBERS: &[&str] = &["status.replicas", "status.successful"];

fn table(group: &str, resource: &str) -> Selectable {
    match (group, resource) {
        ("", "pods") => PODS,
        ("", "events") => EVENTS,
        ("", "secrets") => &[("type", "/type")],
        ("", "namespaces") => &[("status.phase", "/status/phase"), ("name", "/metadata/name")],
        ("", "nodes") => &[("spec.unschedulable", "/spec/unschedulable")],
        ("", "replicationcontrollers") => &[("status.replicas", "/status/replicas")],
        ("", "services") => &[("spec.clusterIP", "/spec/clusterIP"), ("spec.type", "/spec/type")],
        ("", "persistentvolumes" | "persistentvolumeclaims") => &[("name", "/metadata/name")],
        ("batch", "jobs") => &[("status.successful", "/status/succeeded")],
        ("certificates.k8s.io", "certificatesigningrequests") => &[("spec.signerName", "/spec/signerName")],
        ("resource.k8s.io", "resourceslices") => {
            &[("spec.nodeName", "/spec/nodeName"), ("spec.driver", "/spec/driver")]
        }
        ("apps", "replicasets") => &[("status.replicas", "/status/replicas")],
        _ => &[],
    }
}

/// Extracts the selectable fields of `object` as strings.
pub fn selectable(group: &str, resource: &str, object: &Value) -> Vec<(&'static str, String)> {
    let read = |(field, pointer): &(&'static str, &str)| match text(field, object.pointer(pointer)) {
        // Newer events set `reportingComponent` instead of `source`.
        value if value.is_empty() && *field == "source" => (*field, text(field, object.pointer("/reportingComponent"))),
        value => (*field, value),
    };
    table(group, resource).iter().map(read).collect()
}

/// Returns whether the resource supports `field` in field selectors.
pub fn is_selectable(group: &str, resource: &str, field: &str) -> bool {
    matches!(field, "metadata.name" | "metadata.namespace")
        || table(group, resource).iter().any(|(name, _)| *name == field)
}

/// Returns kube-apiserver's error message for an unsupported field selector.
pub fn unsupported(group: &str, resource: &str, field: &str) -> String {
    if table(group, resource).is_empty() {
        format!("\"{field}\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
    } else {
        format!("field label not supported: {field}")
    }
}

fn text(field: &str, value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Bool(flag)) => flag.to_string(),
        Some(Value::Number(number)) => number.to_string(),
        _ if BOOLEANS.contains(&field) => "false".into(),
        _ if NUMBERS.contains(&field) => "0".into(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_fields_include_node_name_and_default_booleans() {
        let fields = selectable("", "pods", &json!({"spec":{"nodeName":"n"},"status":{"phase":"Running"}}));
        assert!(fields.contains(&("spec.nodeName", "n".into())));
        assert!(fields.contains(&("spec.hostNetwork", "false".into())));
        assert!(fields.contains(&("status.podIP", String::new())));
    }

    #[test]
    fn event_source_falls_back_to_reporting_component() {
        for event in [json!({"source": {"component": "s"}}), json!({"source": {}, "reportingComponent": "s"})] {
            assert!(selectable("", "events", &event).contains(&("source", "s".into())), "{event}");
        }
    }

    #[test]
    fn unsupported_field_messages_match_upstream() {
        assert!(!is_selectable("", "configmaps", "data.n"));
        assert_eq!(unsupported("", "pods", "spec.containers"), "field label not supported: spec.containers");
        assert!(unsupported("", "configmaps", "data.n").starts_with("\"data.n\" is not a known field selector"));
    }
}
