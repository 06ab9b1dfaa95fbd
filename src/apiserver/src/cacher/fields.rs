//! Field selector support: the selectable fields of each resource, besides `metadata.name` and `metadata.namespace`.

use std::sync::Arc;

use serde_json::Value;

use super::extract;

/// Pairs of field selector label and JSON pointer.
pub type Selectable = &'static [(&'static str, &'static str)];

/// The values of a resource's [`Selectable`] fields, in the same order.
pub type FieldValues = Arc<[Box<str>]>;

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

/// Returns the selectable fields of a resource.
pub fn table(group: &str, resource: &str) -> Selectable {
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

/// Extracts `metadata.labels`, and the values of the `selectable` fields as strings.
///
/// # Errors
/// Fails if `json` does not decode.
pub fn read(selectable: Selectable, json: &[u8]) -> Result<(Value, FieldValues), serde_json::Error> {
    let pointers: Vec<&str> = selectable.iter().map(|(_, pointer)| *pointer).chain(["/metadata/labels"]).collect();
    let mut values = extract(json, &pointers)?;
    let labels = values.pop().unwrap_or_default();
    let mut fields: Vec<Box<str>> =
        selectable.iter().zip(values).map(|((field, _), value)| text(field, value).into()).collect();

    // Newer events set `reportingComponent` instead of `source`.
    let position = |field: &str| selectable.iter().position(|(name, _)| *name == field);
    if let Some(source) = position("source").filter(|source| fields[*source].is_empty())
        && let Some(component) = position("reportingComponent")
    {
        fields[source] = fields[component].clone();
    }
    Ok((labels, fields.into()))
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

fn text(field: &str, value: Value) -> String {
    match value {
        Value::String(text) => text,
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
        _ if BOOLEANS.contains(&field) => "false".into(),
        _ if NUMBERS.contains(&field) => "0".into(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn selectable(group: &str, resource: &str, object: &Value) -> Vec<(&'static str, String)> {
        let (_, values) = read(table(group, resource), object.to_string().as_bytes()).unwrap();
        table(group, resource).iter().zip(values.iter()).map(|((name, _), value)| (*name, value.to_string())).collect()
    }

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
