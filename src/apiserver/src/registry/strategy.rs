//! Per-resource REST behaviour, like upstream's registry strategies. Each function covers one property.

/// Returns the group and resource under which objects are stored. Only `events.k8s.io` differs, as it shares core
/// Events.
pub fn storage_resource<'a>(group: &'a str, resource: &'a str) -> (&'a str, &'a str) {
    match (group, resource) {
        ("events.k8s.io", "events") => ("", "events"),
        other => other,
    }
}

/// Returns the storage version reported in discovery.
pub fn storage_version<'a>(group: &str, resource: &str, served: &'a str) -> &'a str {
    match (group, resource) {
        ("autoscaling", "horizontalpodautoscalers") => "v2",
        // Kubernetes stores these in older versions so that an older server can still read them.
        ("admissionregistration.k8s.io", "mutatingadmissionpolicies" | "mutatingadmissionpolicybindings")
        | ("apiextensions.k8s.io", "customresourcedefinitions") => "v1beta1",
        _ => served,
    }
}

/// Returns whether a delete responds with the deleted object instead of a `Status`.
pub fn returns_deleted(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        (
            "",
            "pods"
                | "podtemplates"
                | "persistentvolumes"
                | "persistentvolumeclaims"
                | "resourcequotas"
                | "services"
                | "serviceaccounts"
        ) | (
            "storage.k8s.io",
            "storageclasses" | "volumeattachments" | "csinodes" | "csidrivers" | "volumeattributesclasses"
        )
    )
}

/// Returns whether an update creates a missing object (upstream's `AllowCreateOnUpdate`).
pub fn creates_on_update(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        ("", "endpoints" | "events" | "limitranges" | "podtemplates")
            | ("events.k8s.io", "events")
            | ("coordination.k8s.io", "leases")
            | ("rbac.authorization.k8s.io", _)
    )
}

/// Returns whether an update may omit `resourceVersion`.
pub fn allows_unconditional_update(group: &str, resource: &str) -> bool {
    !matches!(
        (group, resource),
        ("coordination.k8s.io", "leases")
            | ("apiextensions.k8s.io" | "apiregistration.k8s.io" | "admissionregistration.k8s.io", _)
            | ("storage.k8s.io", "csidrivers" | "csinodes" | "volumeattachments")
            | ("node.k8s.io", "runtimeclasses")
            | ("networking.k8s.io", "ipaddresses" | "servicecidrs")
    )
}

/// Returns whether a delete without a propagation policy orphans the dependents.
pub fn orphans_by_default(group: &str, resource: &str) -> bool {
    matches!((group, resource), ("", "replicationcontrollers") | ("batch", "jobs"))
}

/// Returns the error message if the named object is protected from deletion.
pub fn undeletable(group: &str, resource: &str, name: &str) -> Option<&'static str> {
    match (group, resource, name) {
        ("scheduling.k8s.io", "priorityclasses", "system-cluster-critical" | "system-node-critical") => {
            Some("this is a system priority class and cannot be deleted")
        }
        _ => None,
    }
}

/// Returns whether the resource takes part in garbage collection. Events are too numerous to be owners.
pub fn collects_garbage(group: &str, resource: &str) -> bool {
    !matches!((group, resource), ("", "events") | ("events.k8s.io", "events"))
}

/// Returns the deprecation warning to attach to every request for the resource.
pub fn deprecation(group: &str, version: &str, resource: &str) -> Option<&'static str> {
    match (group, version, resource) {
        ("", "v1", "endpoints") => Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        ("", "v1", "componentstatuses") => Some("v1 ComponentStatus is deprecated in v1.19+"),
        _ => None,
    }
}
