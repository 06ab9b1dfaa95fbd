//! Validation of container and Pod-level resource requests and limits.

use std::collections::{BTreeSet, HashSet};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names, pod_resources,
    quantity::Quantity,
};
use serde_json::Value;

use super::spec::PodContext;
use crate::{
    checks,
    core::resource_quota,
    json::{entries, field, has, list, non_null, text},
};

const HUGE_PAGES: &str = "hugepages-";
/// Standard resources whose quantities must be integers.
const INTEGER_RESOURCES: &[&str] = &[
    "pods",
    "services",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
/// Parses a quantity, or returns `None` if it is invalid.
pub(crate) fn parse_quantity(value: &Value) -> Option<Quantity> {
    Quantity::from_json(value).ok()
}

/// Whether a resource name is unprefixed or in the `kubernetes.io` namespace.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether a resource is an extended resource, such as one from a device plugin.
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::is_qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether a resource is `hugepages-SIZE`.
pub(crate) fn is_huge_page(name: &str) -> bool {
    name.starts_with(HUGE_PAGES)
}

/// Whether a resource's request may be lower than its limit.
pub(crate) fn may_be_overcommitted(name: &str) -> bool {
    is_native(name) && !is_huge_page(name)
}

/// Whether a resource's quantity must be an integer.
pub(crate) fn is_integer_resource(name: &str) -> bool {
    INTEGER_RESOURCES.contains(&name) || is_extended(name)
}

/// Requires a resource name to be a qualified name, and returns whether it is one.
pub(crate) fn check_name(errors: &mut ErrorList, path: &Path, name: &str) -> bool {
    let problems = names::is_qualified_name(name);
    let is_valid = problems.is_empty();
    checks::invalid(errors, path, name, problems);
    is_valid
}

/// Requires a resource name to be standard or to have a prefix.
pub(crate) fn check_standard_name(errors: &mut ErrorList, path: &Path, name: &str) {
    let is_standard = || name == "storage" || resource_quota::is_quota_resource(name);
    if check_name(errors, path, name) && !name.contains('/') && !is_standard() {
        let detail = "must be a standard resource type or fully qualified";
        errors.push(FieldError::invalid(path, name, detail));
    }
}

/// Validates the name of a container resource.
pub(crate) fn check_container_name(errors: &mut ErrorList, path: &Path, name: &str) {
    check_standard_name(errors, path, name);
    if !name.contains('/') {
        if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !is_huge_page(name) {
            errors.push(FieldError::invalid(path, name, "must be a standard resource for containers"));
        }
    } else if !is_native(name) && !is_extended(name) {
        errors.push(FieldError::invalid(path, name, "doesn't follow extended resource name standard"));
    }
}

/// Validates the name of a Pod-level resource.
fn check_pod_name(errors: &mut ErrorList, path: &Path, name: &str) {
    if check_name(errors, path, name) && !matches!(name, "cpu" | "memory") && !is_huge_page(name) {
        errors.push(FieldError::not_supported(path, name, &["cpu", HUGE_PAGES, "memory"]));
    }
}

/// Requires a quantity to be non-negative, and an integer if the resource `name` demands it.
pub(crate) fn check_quantity(errors: &mut ErrorList, path: &Path, name: &str, value: &Value) {
    let Some(quantity) = parse_quantity(value) else { return };
    if quantity.sign() < 0 {
        errors.push(FieldError::invalid(path, quantity.canonical(), "must be greater than or equal to 0"));
    }
    if is_integer_resource(name) && quantity.milli_value() % 1000 != 0 {
        errors.push(FieldError::invalid(path, quantity.canonical(), "must be an integer"));
    }
}

/// Validates a container's `resources`.
pub(crate) fn check_container(errors: &mut ErrorList, path: &Path, resources: &Value, pod_context: &PodContext<'_>) {
    check(errors, path, resources, &pod_context.claims, check_container_name);
}

/// Validates Pod-level `resources`, which must cover those of the containers.
pub(crate) fn check_pod(errors: &mut ErrorList, path: &Path, spec: &Value, pod_context: &PodContext<'_>) {
    let Some(resources) = non_null(spec, "resources") else { return };
    if has(resources, "claims") {
        let detail = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(&path.child("claims"), detail));
    }
    check(errors, path, resources, &pod_context.claims, check_pod_name);
    check_covers_containers(errors, path, spec, resources);
}

/// Pod-level requests must cover the aggregate container requests, and Pod-level limits each container's limit.
fn check_covers_containers(errors: &mut ErrorList, path: &Path, spec: &Value, resources: &Value) {
    for (name, sum) in pod_resources::container_totals(spec, "requests") {
        let pod_request =
            non_null(field(resources, "requests"), &name).and_then(parse_quantity).unwrap_or_else(Quantity::zero);
        if sum > pod_request {
            let detail =
                format!("must be greater than or equal to aggregate container requests of {}", sum.canonical());
            errors.push(FieldError::invalid(&path.child("requests").key(&name), pod_request.canonical(), detail));
        }
    }

    for (index, container) in list(spec, "containers").iter().enumerate() {
        for (name, value) in entries(field(container, "resources"), "limits") {
            let (Some(container_limit), Some(pod_limit)) =
                (parse_quantity(value), non_null(field(resources, "limits"), name).and_then(parse_quantity))
            else {
                continue;
            };
            if container_limit > pod_limit {
                let path = path.child("containers").index(index).key(name).child("limits");
                let detail = format!("must be less than or equal to pod limits of {}", pod_limit.canonical());
                errors.push(FieldError::invalid(&path, container_limit.canonical(), detail));
            }
        }
    }
}

/// Validates `ResourceRequirements`, using `check_name` for resource names.
pub(crate) fn check(
    errors: &mut ErrorList,
    path: &Path,
    resources: &Value,
    claims: &BTreeSet<&str>,
    check_name: fn(&mut ErrorList, &Path, &str),
) {
    let limits_path = path.child("limits");
    let requests_path = path.child("requests");
    let mut has_huge_pages = false;
    let mut has_cpu_or_memory = false;
    let limits = field(resources, "limits");
    for (name, value) in entries(resources, "limits") {
        let path = limits_path.key(name);
        check_name(errors, &path, name);
        check_quantity(errors, &path, name, value);
        has_huge_pages |= is_huge_page(name);
        has_cpu_or_memory |= matches!(name.as_str(), "cpu" | "memory");
        check_huge_page(errors, &path, name, value);
    }

    for (name, value) in entries(resources, "requests") {
        let path = requests_path.key(name);
        check_name(errors, &path, name);
        check_quantity(errors, &path, name, value);

        match (parse_quantity(value), non_null(limits, name).and_then(parse_quantity)) {
            (Some(request), Some(limit)) => {
                let order = request.cmp(&limit);
                let request = request.canonical();
                let limit = limit.canonical();
                if order.is_ne() && !may_be_overcommitted(name) {
                    let detail = format!("must be equal to {name} limit of {limit}");
                    errors.push(FieldError::invalid(&requests_path, request, detail));
                } else if order.is_gt() {
                    let detail = format!("must be less than or equal to {name} limit of {limit}");
                    errors.push(FieldError::invalid(&requests_path, request, detail));
                }
            }
            (_, None) if !may_be_overcommitted(name) => {
                errors.push(FieldError::required(&limits_path, "Limit must be set for non overcommitable resources"));
            }
            _ => {}
        }

        has_huge_pages |= is_huge_page(name);
        has_cpu_or_memory |= matches!(name.as_str(), "cpu" | "memory");
        check_huge_page(errors, &path, name, value);
    }

    if has_huge_pages && !has_cpu_or_memory {
        errors.push(FieldError::forbidden(path, "HugePages require cpu or memory"));
    }
    check_claims(errors, &path.child("claims"), list(resources, "claims"), claims);
}

/// A hugepages quantity must be a multiple of the page size.
fn check_huge_page(errors: &mut ErrorList, path: &Path, name: &str, value: &Value) {
    let (Some(size), Some(quantity)) = (name.strip_prefix(HUGE_PAGES), parse_quantity(value)) else { return };
    let size = parse_quantity(&Value::from(size)).filter(|size| size.sign() > 0).map(|size| size.value());
    let is_multiple = size.is_some_and(|size| quantity.milli_value() % 1000 == 0 && quantity.value() % size == 0);
    if !is_multiple {
        let detail = format!("{} is not positive integer multiple of {name}", quantity.canonical());
        errors.push(FieldError::invalid(path, quantity.canonical(), detail));
    }
}

fn check_claims(errors: &mut ErrorList, path: &Path, references: &[Value], claims: &BTreeSet<&str>) {
    let mut seen = HashSet::new();
    for (index, claim) in references.iter().enumerate() {
        let path = path.index(index);
        let name = text(claim, "name");
        let request = text(claim, "request");
        if name.is_empty() {
            errors.push(FieldError::required(&path, ""));
        } else {
            // A reference to a whole claim overlaps with every reference to one of its requests.
            if seen.contains(&(name, "")) {
                errors.push(FieldError::duplicate(&path, name));
            } else if request.is_empty() {
                for _ in seen.iter().filter(|(other, _)| *other == name) {
                    errors.push(FieldError::duplicate(&path, name));
                }
            } else {
                checks::dns_label(errors, &path.child("request"), request);
                if seen.contains(&(name, request)) {
                    errors.push(FieldError::duplicate(&path, format!("{name}/{request}")));
                }
            }

            seen.insert((name, request));
            if !claims.contains(name) {
                let mut error = FieldError::not_found(&path, name);
                error.detail = if claims.is_empty() {
                    "must be one of the names in pod.spec.resourceClaims which is empty".into()
                } else {
                    let all = claims.iter().copied().collect::<Vec<_>>().join(", ");
                    format!("must be one of the names in pod.spec.resourceClaims: {all}")
                };
                errors.push(error);
            }
        }
    }
}
