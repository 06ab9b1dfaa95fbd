//! Table cells for the remaining resources: configuration, nodes, events, RBAC, admission and flow control.

use serde_json::Value;

use super::cell::RowSource;
use crate::quantity::Quantity;

pub(super) fn core_cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    let count = |pointer: &str| row.map(pointer).map_or(0, serde_json::Map::len);
    Some(match resource {
        "configmaps" => vec![row.name(), (count("/data") + count("/binaryData")).into(), row.age()],
        "secrets" => vec![row.name(), row.string("/type").into(), count("/data").into(), row.age()],
        "serviceaccounts" => vec![row.name(), row.age()],
        "namespaces" => vec![row.name(), row.string("/status/phase").into(), row.age()],
        "resourcequotas" => {
            let [requests, limits] = quota(row);
            vec![row.name(), requests.into(), limits.into(), row.age()]
        }
        "nodes" => node(row),
        "events" => event(row),
        "componentstatuses" => {
            let healthy = row.items("/conditions").iter().find(|condition| condition["type"] == "Healthy");
            let text = |field: &str| healthy.and_then(|condition| condition[field].as_str()).unwrap_or_default();
            let status = if text("status") == "True" { "Healthy" } else { "Unhealthy" };
            vec![row.name(), status.into(), text("message").into(), text("error").into()]
        }
        _ => return None,
    })
}

pub(super) fn cells(group: &str, resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    Some(match (group, resource) {
        ("rbac.authorization.k8s.io", "rolebindings" | "clusterrolebindings") => {
            let role = format!("{}/{}", row.string("/roleRef/kind"), row.string("/roleRef/name"));
            let subjects_of_kind = |kind: &str| -> Value {
                let subjects = row.items("/subjects").iter().filter(|subject| subject["kind"] == kind);
                let name = |subject: &Value| {
                    let name = subject["name"].as_str().unwrap_or_default();
                    match kind {
                        "ServiceAccount" => format!("{}/{name}", subject["namespace"].as_str().unwrap_or_default()),
                        _ => name.to_owned(),
                    }
                };
                subjects.map(name).collect::<Vec<_>>().join(", ").into()
            };

            vec![
                row.name(),
                role.into(),
                row.age(),
                subjects_of_kind("User"),
                subjects_of_kind("Group"),
                subjects_of_kind("ServiceAccount"),
            ]
        }
        ("metrics.k8s.io", _) => {
            vec![row.name(), total_usage(row, "cpu"), total_usage(row, "memory"), row.string("/window").into()]
        }
        ("coordination.k8s.io", "leases") => vec![row.name(), row.string("/spec/holderIdentity").into(), row.age()],
        ("node.k8s.io", "runtimeclasses") => vec![row.name(), row.string("/handler").into(), row.age()],
        ("scheduling.k8s.io", "priorityclasses") => vec![
            row.name(),
            row.number("/value").into(),
            row.flag("/globalDefault").into(),
            row.age(),
            row.string("/preemptionPolicy").into(),
        ],
        ("certificates.k8s.io", _) => csr(row),
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations" | "mutatingwebhookconfigurations") => {
            vec![row.name(), row.items("/webhooks").len().into(), row.age()]
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicies" | "mutatingadmissionpolicies") => {
            let rules = row.items("/spec/validations").len() + row.items("/spec/mutations").len();
            let kind = row.get("/spec/paramKind").map_or_else(
                || "<unset>".to_owned(),
                |_| format!("{}/{}", row.string("/spec/paramKind/apiVersion"), row.string("/spec/paramKind/kind")),
            );
            vec![row.name(), rules.into(), kind.into(), row.age()]
        }
        ("admissionregistration.k8s.io", _) => {
            let reference = row.get("/spec/paramRef").map_or_else(
                || "<unset>".to_owned(),
                |_| match (row.string("/spec/paramRef/namespace"), row.string("/spec/paramRef/name")) {
                    ("", name) if !name.is_empty() => name.to_owned(),
                    (namespace, name) if !name.is_empty() => format!("{namespace}/{name}"),
                    (namespace, _) => {
                        let selector = row.selector("/spec/paramRef/selector");
                        format!(
                            "{}/{}",
                            if namespace.is_empty() { "*" } else { namespace },
                            selector.as_str().unwrap_or_default()
                        )
                    }
                },
            );
            vec![row.name(), row.string("/spec/policyName").into(), reference.into(), row.age()]
        }
        ("flowcontrol.apiserver.k8s.io", "flowschemas") => {
            let dangling = match row.condition("Dangling") {
                "" => "?",
                status => status,
            };

            vec![
                row.name(),
                row.string("/spec/priorityLevelConfiguration/name").into(),
                row.number("/spec/matchingPrecedence").into(),
                row.string_or("/spec/distinguisherMethod/type", "<none>"),
                row.age(),
                dangling.into(),
            ]
        }
        ("flowcontrol.apiserver.k8s.io", _) => {
            let number = |pointer: &str| row.get(pointer).cloned().unwrap_or_else(|| "<none>".into());
            let shares =
                row.get("/spec/limited/nominalConcurrencyShares").or(row.get("/spec/exempt/nominalConcurrencyShares"));
            let queuing = |field: &str| number(&format!("/spec/limited/limitResponse/queuing/{field}"));
            vec![
                row.name(),
                row.string("/spec/type").into(),
                shares.cloned().unwrap_or_else(|| "<none>".into()),
                queuing("queues"),
                queuing("handSize"),
                queuing("queueLengthLimit"),
                row.age(),
            ]
        }
        ("apiregistration.k8s.io", _) => {
            let service = row.get("/spec/service").map_or_else(
                || "Local".to_owned(),
                |_| format!("{}/{}", row.string("/spec/service/namespace"), row.string("/spec/service/name")),
            );

            let condition = row.items("/status/conditions").iter().find(|condition| condition["type"] == "Available");
            let text = |field: &str| condition.and_then(|condition| condition[field].as_str()).unwrap_or_default();
            let available = match text("status") {
                "" => "Unknown".to_owned(),
                "True" => "True".to_owned(),
                status => format!("{status} ({})", text("reason")),
            };
            vec![row.name(), service.into(), available.into(), row.age()]
        }
        _ => return None,
    })
}

/// Returns the usage of `resource` in a NodeMetrics, or summed over the containers of a PodMetrics.
fn total_usage(row: &RowSource<'_>, resource: &str) -> Value {
    let mut sum = Quantity::zero();
    for usage in row.items("/containers").iter().filter_map(|container| container.get("usage")).chain(row.get("/usage"))
    {
        if let Ok(quantity) = Quantity::from_json(&usage[resource]) {
            sum.add(&quantity);
        }
    }
    sum.canonical().into()
}

/// Formats `used/hard` for a ResourceQuota's two columns: everything except limits, then limits.
fn quota(row: &RowSource<'_>) -> [String; 2] {
    let mut columns = [Vec::new(), Vec::new()];
    for (name, hard) in row.map("/status/hard").into_iter().flatten() {
        let used = row.map("/status/used").and_then(|used| used.get(name)).and_then(Value::as_str).unwrap_or("0");
        let text = format!("{name}: {used}/{}", hard.as_str().unwrap_or_default());
        columns[usize::from(name.starts_with("limits"))].push(text);
    }
    columns.map(|entries| entries.join(", "))
}

fn node(row: &RowSource<'_>) -> Vec<Value> {
    let mut status = vec![match row.condition("Ready") {
        "" => "Unknown",
        "True" => "Ready",
        _ => "NotReady",
    }];
    if row.flag("/spec/unschedulable") {
        status.push("SchedulingDisabled");
    }

    let labels = row.map("/metadata/labels").into_iter().flatten();
    let role = |(key, value): (&String, &Value)| match key.strip_prefix("node-role.kubernetes.io/") {
        Some(role) if !role.is_empty() => Some(role.to_owned()),
        _ if key == "kubernetes.io/role" => value.as_str().filter(|role| !role.is_empty()).map(str::to_owned),
        _ => None,
    };
    let mut roles: Vec<String> = labels.filter_map(role).collect();
    roles.sort();
    roles.dedup();

    let address = |kind: &str| {
        let entry = row.items("/status/addresses").iter().find(|address| address["type"] == kind);
        entry.and_then(|address| address["address"].as_str()).unwrap_or("<none>").to_owned()
    };

    vec![
        row.name(),
        status.join(",").into(),
        if roles.is_empty() { "<none>".into() } else { roles.join(",").into() },
        row.age(),
        row.string("/status/nodeInfo/kubeletVersion").into(),
        address("InternalIP").into(),
        address("ExternalIP").into(),
        row.string_or("/status/nodeInfo/osImage", "<unknown>"),
        row.string_or("/status/nodeInfo/kernelVersion", "<unknown>"),
        row.string_or("/status/nodeInfo/containerRuntimeVersion", "<unknown>"),
    ]
}

/// Handles both core/v1 and events.k8s.io/v1 Events, whose field names differ.
fn event(row: &RowSource<'_>) -> Vec<Value> {
    let either = |one: &str, other: &str| match row.string(one) {
        "" => row.string(other).to_owned(),
        text => text.to_owned(),
    };
    let time =
        |one: &'static str, other: &'static str| [one, other].into_iter().find(|pointer| row.get(pointer).is_some());
    let first = match time("/firstTimestamp", "/deprecatedFirstTimestamp") {
        Some(pointer) => row.since(pointer),
        None => row.since("/eventTime"),
    };

    let last = match time("/lastTimestamp", "/deprecatedLastTimestamp") {
        _ if row.get("/series").is_some() => row.since("/series/lastObservedTime"),
        Some(pointer) => row.since(pointer),
        None => first.clone(),
    };

    let count = match row.number("/count") + row.number("/deprecatedCount") {
        _ if row.get("/series").is_some() => row.number("/series/count"),
        0 => 1,
        count => count,
    };
    let kind = either("/involvedObject/kind", "/regarding/kind").to_lowercase();
    let object = match either("/involvedObject/name", "/regarding/name").as_str() {
        "" => kind,
        name => format!("{kind}/{name}"),
    };

    let component = match either("/source/component", "/deprecatedSource/component").as_str() {
        "" => either("/reportingComponent", "/reportingController"),
        component => component.to_owned(),
    };

    let instance = match either("/source/host", "/deprecatedSource/host").as_str() {
        "" => row.string("/reportingInstance").to_owned(),
        host => host.to_owned(),
    };
    let source = if instance.is_empty() { component } else { format!("{component}, {instance}") };
    vec![
        last.into(),
        row.string("/type").into(),
        row.string("/reason").into(),
        object.into(),
        either("/involvedObject/fieldPath", "/regarding/fieldPath").into(),
        source.into(),
        either("/message", "/note").trim().into(),
        first.into(),
        count.into(),
        row.name(),
    ]
}

fn csr(row: &RowSource<'_>) -> Vec<Value> {
    let mut conditions = Vec::new();
    for (kind, label) in [("Approved", "Approved"), ("Denied", "Denied"), ("Failed", "Failed")] {
        if row.items("/status/conditions").iter().any(|condition| condition["type"] == kind) {
            conditions.push(label);
        }
    }

    if conditions.is_empty() {
        conditions.push("Pending");
    }
    if !row.string("/status/certificate").is_empty() {
        conditions.push("Issued");
    }

    let requested_duration =
        row.get("/spec/expirationSeconds").and_then(Value::as_i64).map_or("<none>".to_owned(), crate::duration::human);
    vec![
        row.name(),
        row.age(),
        row.string_or("/spec/signerName", "<none>"),
        row.string("/spec/username").into(),
        requested_duration.into(),
        conditions.join(",").into(),
    ]
}
