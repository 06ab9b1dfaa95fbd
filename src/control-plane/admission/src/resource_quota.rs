//! The `ResourceQuota` plugin: limits the total resource usage of a namespace.
//!
//! An admitted request is charged by adding its usage to the quota's status. The caller commits the charges in the same
//! transaction as the object, conditional on each quota's `resourceVersion`, so two requests can never both take the
//! last unit of a resource.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::{
    json::str_field,
    meta,
    pod_resources::{self, Resources, containers},
    quantity::Quantity,
    quota_devices::{self, limits_extended_resource},
    quota_scopes::in_scope,
    quota_usage::{DEVICE_CLASS_SUFFIX, usage},
    status::{GroupResource, Status},
};
use auth::ObjectReader;
use serde_json::Value;

use crate::{Operation, Request};

/// A ResourceQuota update to commit together with the admitted object.
#[derive(Debug, Clone, PartialEq)]
pub struct Charge {
    /// The quota's namespace.
    pub namespace: String,
    /// The quota's name.
    pub name: String,
    /// The revision at which the quota was read. The update is valid only while the quota has this revision.
    pub revision: u64,
    /// The quota with its new `status.used`.
    pub quota: Value,
}

impl Charge {
    fn new(quota: Value) -> Result<Self, Status> {
        let name = meta::name(&quota).to_owned();
        let version = meta::resource_version(&quota);
        let revision = version.parse().map_err(|_| {
            Status::internal(format!("failed to charge quota {name}: invalid resourceVersion {version:?}"))
        })?;
        Ok(Self { namespace: meta::namespace(&quota).to_owned(), name, revision, quota })
    }
}

/// If a quota limits one of these resources, every container must specify it.
const REQUIRED_RESOURCES: [&str; 6] =
    ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];

/// Computes the request's charges against the quotas of its namespace.
///
/// # Errors
/// Returns 403 if the request would exceed a quota.
pub fn charges(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<Vec<Charge>, Status> {
    let Some(object) = request.object.as_deref() else { return Ok(Vec::new()) };
    if request.namespace.is_empty() || !can_increase_usage(request) {
        return Ok(Vec::new());
    }

    let quotas = reader.list("", "resourcequotas", Some(request.namespace));
    if quotas.is_empty() {
        return Ok(Vec::new());
    }

    let mut total = usage(request.group, request.resource, object);
    if (request.group, request.resource) == ("resource.k8s.io", "resourceclaims") {
        total.extend(extended_resource_usage(request, object, reader));
    }
    let old = request.old.filter(|_| request.operation == Operation::Update);
    let mut delta = total.clone();
    for (name, before) in old.into_iter().flat_map(|old| usage(request.group, request.resource, old)) {
        delta.entry(name).or_insert_with(Quantity::zero).sub(&before);
    }

    if let Some(negative) =
        join_names(delta.iter().filter(|(_, quantity)| quantity.sign() < 0).map(|(name, _)| name.as_str()))
        && request.operation == Operation::Create
    {
        return Err(request.forbidden(&format!("quota usage is negative for resource(s): {negative}")));
    }

    let mut charges = Vec::new();
    for quota in quotas {
        // An update that moves the object into the quota's scope is charged like a creation.
        let was_charged = old.is_some_and(|old| in_scope(request.group, request.resource, old, &quota));
        if let Some(charge) = charge(request, object, &quota, if was_charged { &delta } else { &total })? {
            charges.push(charge);
        }
    }
    Ok(charges)
}

/// Returns the usage of a new ResourceClaim against the limits of extended resources.
fn extended_resource_usage(request: &Request<'_>, claim: &Value, reader: &dyn ObjectReader) -> Resources {
    let classes = reader.list(request.group, "deviceclasses", None);
    let pod = quota_devices::owner(claim).and_then(|(name, _)| reader.get("", "pods", request.namespace, name));
    let claims =
        if pod.is_some() { reader.list(request.group, request.resource, Some(request.namespace)) } else { Vec::new() };
    quota_devices::extended_usage(claim, &classes, pod.as_deref(), &claims)
}

/// Returns whether the operation can increase quota usage.
fn can_increase_usage(request: &Request<'_>) -> bool {
    match (request.group, request.resource, request.subresource) {
        ("", "pods", "resize") => request.operation == Operation::Update,
        // Setting a deadline moves a Pod into the `Terminating` scope.
        ("", "pods", "") if request.operation == Operation::Update => {
            let has_deadline =
                |pod: Option<&Value>| pod.is_some_and(|pod| !pod["spec"]["activeDeadlineSeconds"].is_null());
            has_deadline(request.object.as_deref()) != has_deadline(request.old)
        }
        ("", "services" | "persistentvolumeclaims", "") => {
            matches!(request.operation, Operation::Create | Operation::Update)
        }
        (_, _, "") => request.operation == Operation::Create,
        _ => false,
    }
}

fn join_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: Vec<&str> = names.collect();
    (!names.is_empty()).then(|| names.join(","))
}

fn format_quantities(quantities: &Resources, names: &[&String]) -> String {
    let zero = Quantity::zero();
    let parts: Vec<String> =
        names.iter().map(|name| format!("{name}={}", quantities.get(*name).unwrap_or(&zero).canonical())).collect();
    parts.join(",")
}

fn charge(
    request: &Request<'_>,
    object: &Value,
    quota: &Arc<Value>,
    delta: &Resources,
) -> Result<Option<Charge>, Status> {
    let hard = pod_resources::read(quota.pointer("/status/hard"));
    let matching: Vec<&String> = hard.keys().filter(|name| applies_to(request, name)).collect();
    if matching.is_empty() || !in_scope(request.group, request.resource, object, quota) {
        return Ok(None);
    }

    let name = meta::name(quota);
    if request.group.is_empty()
        && request.resource == "pods"
        && let Some(missing) = missing_requirements(object, &matching)
    {
        return Err(request.forbidden(&format!("failed quota: {name}: must specify {missing}")));
    }

    let mut used = pod_resources::read(quota.pointer("/status/used"));
    if let Some(unknown) =
        join_names(matching.iter().filter(|name| !used.contains_key(**name)).map(|name| name.as_str()))
    {
        return Err(request.forbidden(&format!("status unknown for quota: {name}, resources: {unknown}")));
    }

    let requested: Resources = delta
        .iter()
        .filter(|(name, quantity)| hard.contains_key(*name) && !quantity.is_zero())
        .map(|(name, quantity)| (name.clone(), quantity.clone()))
        .collect();
    if requested.is_empty() {
        return Ok(None);
    }

    let before = used.clone();
    pod_resources::add(&mut used, &requested);

    let exceeded: Vec<&String> =
        requested.keys().filter(|name| requested[*name].sign() > 0 && used[*name] > hard[*name]).collect();
    if !exceeded.is_empty() {
        let reason = format!(
            "exceeded quota: {name}, requested: {}, used: {}, limited: {}",
            format_quantities(&requested, &exceeded),
            format_quantities(&before, &exceeded),
            format_quantities(&hard, &exceeded)
        );
        return Err(request.forbidden(&reason));
    }

    let mut quota = (**quota).clone();
    for name in requested.keys() {
        quota["status"]["used"][name.as_str()] = used[name].canonical().into();
    }
    Charge::new(quota).map(Some)
}

/// Returns the object count quota name (`count/RESOURCE.GROUP`) of the request's resource.
fn object_count_name(request: &Request<'_>) -> String {
    format!("count/{}", GroupResource::new(request.group, request.resource))
}

/// Returns whether the quota resource `name` applies to the request's API resource.
fn applies_to(request: &Request<'_>, name: &str) -> bool {
    if name == object_count_name(request) {
        return true;
    }

    match (request.group, request.resource) {
        ("", "pods") => {
            matches!(name, "pods" | "cpu" | "memory" | "ephemeral-storage")
                || name.starts_with("hugepages-")
                || name
                    .strip_prefix("limits.")
                    .is_some_and(|resource| matches!(resource, "cpu" | "memory" | "ephemeral-storage"))
                || name.strip_prefix("requests.").is_some_and(|resource| resource != "storage")
        }
        ("", "services") => matches!(name, "services" | "services.nodeports" | "services.loadbalancers"),
        ("", "persistentvolumeclaims") => {
            matches!(name, "persistentvolumeclaims" | "requests.storage")
                || name.contains(".storageclass.storage.k8s.io/")
        }
        ("", "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas") => name == request.resource,
        ("resource.k8s.io", "resourceclaims") => name.ends_with(DEVICE_CLASS_SUFFIX) || limits_extended_resource(name),
        _ => false,
    }
}

/// Describes the requests and limits that the quota requires but containers omit.
fn missing_requirements(pod: &Value, limited: &[&String]) -> Option<String> {
    let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for name in REQUIRED_RESOURCES.iter().filter(|name| limited.iter().any(|limited| limited.as_str() == **name)) {
        let (requirement, resource) = name.split_once('.').unwrap_or(("requests", name));
        if pod.pointer(&format!("/spec/resources/{requirement}/{resource}")).is_some() {
            continue;
        }
        for container in containers(pod, "containers").chain(containers(pod, "initContainers")) {
            if container.pointer(&format!("/resources/{requirement}/{resource}")).is_none() {
                missing.entry(name).or_default().push(str_field(container, "name"));
            }
        }
    }

    let parts: Vec<String> = missing
        .into_iter()
        .map(|(name, mut containers)| {
            containers.sort_unstable();
            format!("{name} for: {}", containers.join(","))
        })
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

#[cfg(test)]
mod tests {
    use auth::UserInfo;
    use serde_json::json;

    use super::*;

    struct SingleQuota(Value);

    impl ObjectReader for SingleQuota {
        fn get(&self, _: &str, _: &str, _: &str, _: &str) -> Option<Arc<Value>> {
            None
        }
        fn list(&self, _: &str, resource: &str, _: Option<&str>) -> Vec<Arc<Value>> {
            if resource == "resourcequotas" { vec![Arc::new(self.0.clone())] } else { Vec::new() }
        }
    }

    #[test]
    fn charge_identifies_the_quota_revision_that_was_read() {
        let charge = Charge::new(json!({"metadata": {"namespace": "n", "name": "q", "resourceVersion": "7"}})).unwrap();
        assert_eq!((charge.namespace.as_str(), charge.name.as_str(), charge.revision), ("n", "q", 7));
    }

    #[test]
    fn quota_without_a_valid_resource_version_cannot_be_charged() {
        for version in [json!(null), json!(""), json!("x")] {
            let status = Charge::new(json!({"metadata": {"name": "q", "resourceVersion": version}})).unwrap_err();
            assert_eq!(status.code, 500);
        }
    }

    #[test]
    fn charges_quota_until_exceeded() {
        let quota = |used: &str| {
            SingleQuota(json!({"metadata": {"name": "q", "resourceVersion": "7"}, "status": {
                "hard": {"configmaps": "3", "requests.cpu": "1", "services.nodeports": "0", "pods": "1"},
                "used": {"configmaps": used, "requests.cpu": "0", "services.nodeports": "0", "pods": "0"}}}))
        };

        let user = UserInfo::default();
        let admit = |resource: &'static str, mut object: Value, used: &str| {
            let request = Request {
                user: &user,
                operation: Operation::Create,
                group: "",
                version: "v1",
                resource,
                subresource: "",
                kind: "X",
                namespace: "n",
                name: "x",
                object: Some(&mut object),
                old: None,
                dry_run: false,
                options: &Value::Null,
            };
            charges(&request, &quota(used)).map_err(|status| status.message)
        };
        let charged = admit("configmaps", json!({}), "2").unwrap();
        assert_eq!(charged[0].quota["status"]["used"]["configmaps"], "3");

        let container =
            |requests: Value| json!({"spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}});
        for (resource, object, reason) in [
            (
                "configmaps",
                json!({}),
                "exceeded quota: q, requested: configmaps=1, used: configmaps=3, limited: configmaps=3",
            ),
            ("pods", container(json!({})), "failed quota: q: must specify requests.cpu for: c"),
            (
                "pods",
                container(json!({"cpu": "2"})),
                "exceeded quota: q, requested: requests.cpu=2, used: requests.cpu=0, limited: requests.cpu=1",
            ),
            (
                "pods",
                json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}], "overhead": {"cpu": "10m"}}}),
                "exceeded quota: q, requested: requests.cpu=1010m, used: requests.cpu=0, limited: requests.cpu=1",
            ),
            (
                "services",
                json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}}),
                "exceeded quota: q, requested: services.nodeports=1, used: services.nodeports=0, limited: services.nodeports=0",
            ),
        ] {
            assert_eq!(admit(resource, object, "3").unwrap_err(), format!("{resource} \"x\" is forbidden: {reason}"));
        }

        assert_eq!(admit("secrets", json!({}), "3").unwrap(), []);
    }

    /// Admits a write against a quota that limits `name` to 1, and returns the new usage or the error message.
    fn admit(
        quota_spec: Value,
        (name, used): (&str, &str),
        resource: &str,
        old: Option<&Value>,
        mut new: Value,
    ) -> String {
        let quota = SingleQuota(json!({"metadata": {"name": "q", "resourceVersion": "7"}, "spec": quota_spec,
            "status": {"hard": {name: "1"}, "used": {name: used}}}));
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        let request = Request {
            user: &UserInfo::default(),
            operation: if old.is_some() { Operation::Update } else { Operation::Create },
            group,
            version: "v1",
            resource,
            subresource: "",
            kind: "X",
            namespace: "n",
            name: "x",
            object: Some(&mut new),
            old,
            dry_run: false,
            options: &Value::Null,
        };
        match charges(&request, &quota) {
            Ok(charges) => {
                charges.first().map_or(used, |charge| str_field(&charge.quota["status"]["used"], name)).to_owned()
            }
            Err(status) => status.message,
        }
    }

    #[test]
    fn resource_claim_is_charged_for_its_devices() {
        let claim = json!({"spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 1}}]}}});
        let limit = "gpu.deviceclass.resource.k8s.io/devices";
        let create = |used| admit(json!({}), (limit, used), "resourceclaims.resource.k8s.io", None, claim.clone());
        assert_eq!(create("0"), "1");
        assert!(create("1").contains("exceeded quota"));
    }

    #[test]
    fn update_into_a_scope_is_charged_in_full() {
        for (scope, resource, spec) in [
            ("VolumeAttributesClass", "persistentvolumeclaims", json!({"volumeAttributesClassName": "gold"})),
            ("Terminating", "pods", json!({"activeDeadlineSeconds": 5})),
        ] {
            let outside = json!({"spec": {}});
            let inside = json!({"spec": spec});
            let update =
                |used, old| admit(json!({"scopes": [scope]}), (resource, used), resource, Some(old), inside.clone());
            assert_eq!(update("0", &outside), "1", "{scope}");
            assert!(update("1", &outside).contains("exceeded quota"), "{scope}");
            assert_eq!(update("1", &inside), "1", "{scope}");
        }
    }
}
