//! Validation of `PodSpec`, in kube-apiserver's order.

use std::collections::{BTreeSet, HashSet};

use apimachinery::field::{ErrorKind, ErrorList, FieldError, Path};
use serde_json::Value;

use super::{
    affinity,
    annotations::MIRROR,
    container_list, dns, env, platform, ports, resources, restart_rules, scheduling, security,
    update_subresource::forbidden_without_path,
    volume::{self, Volumes},
};
use crate::{
    checks,
    golang::{Shape, Struct},
    json::{entries, field, has, int, list, non_null, text},
    labels,
};

/// Options for Pod spec validation.
#[derive(Debug, Default)]
pub(crate) struct Options {
    /// Whether the spec belongs to a Pod rather than a template.
    pub(crate) pod: bool,
}

/// The Pod-level context that container validation needs.
pub(crate) struct PodContext<'a> {
    /// The valid volumes, by name.
    pub(crate) volumes: Volumes<'a>,
    /// The names in `spec.resourceClaims`.
    pub(crate) claims: BTreeSet<&'a str>,
    /// The Pod's `terminationGracePeriodSeconds`.
    pub(crate) grace_seconds: i64,
    /// The Pod's `restartPolicy`.
    pub(crate) restart_policy: &'a str,
    /// Whether the Pod runs in the host's user namespace.
    pub(crate) host_users: bool,
}

pub(super) static RESOURCE_CLAIM: Struct = Struct(&[
    ("Name", "name", Shape::Str),
    ("ResourceClaimName", "resourceClaimName", Shape::Any),
    ("ResourceClaimTemplateName", "resourceClaimTemplateName", Shape::Any),
]);

/// Validates the spec at `path`. `metadata` is that of the Pod, if there is one.
pub(crate) fn check_spec(
    errors: &mut ErrorList,
    path: &Path,
    spec: &Value,
    metadata: Option<&Value>,
    options: &Options,
) {
    let name = metadata.map_or("", |metadata| text(metadata, "name"));
    let grace = int(spec, "terminationGracePeriodSeconds");
    if grace.is_none() {
        errors.push(FieldError::required(&path.child("terminationGracePeriodSeconds"), ""));
    }

    let volumes = volume::check(errors, &path.child("volumes"), list(spec, "volumes"), name, options);
    let claims = list(spec, "resourceClaims");
    let pod_context = PodContext {
        volumes,
        claims: claims.iter().map(|claim| text(claim, "name")).filter(|name| !name.is_empty()).collect(),
        grace_seconds: grace.unwrap_or_default(),
        restart_policy: text(spec, "restartPolicy"),
        host_users: non_null(spec, "hostUsers") != Some(&Value::Bool(false)),
    };

    check_claims(errors, &path.child("resourceClaims"), claims, metadata.unwrap_or(&Value::Null));
    container_list::check_regular(errors, &path.child("containers"), list(spec, "containers"), &pod_context);
    container_list::check_init(errors, &path.child("initContainers"), spec, &pod_context);
    container_list::check_ephemeral(errors, &path.child("ephemeralContainers"), spec, &pod_context);
    resources::check_pod(errors, &path.child("resources"), spec, &pod_context);
    ports::check_host_network(errors, path, spec, options.pod);
    restart_rules::check_pod(errors, &path.child("restartPolicy"), text(spec, "restartPolicy"));
    dns::check_policy(errors, &path.child("dnsPolicy"), text(spec, "dnsPolicy"));
    labels::check(errors, &path.child("nodeSelector"), field(spec, "nodeSelector"));
    security::check_pod(errors, path, spec);
    affinity::check(errors, &path.child("affinity"), field(spec, "affinity"));
    dns::check_config(errors, &path.child("dnsConfig"), spec);
    scheduling::check_readiness_gates(errors, &path.child("readinessGates"), list(spec, "readinessGates"));
    scheduling::check_gates(errors, &path.child("schedulingGates"), list(spec, "schedulingGates"));

    let spread = list(spec, "topologySpreadConstraints");
    scheduling::check_spread(errors, &path.child("topologySpreadConstraints"), spread);
    platform::check_host_process(errors, path, spec);
    platform::check_host_users(errors, path, spec);
    check_hostname_override(errors, path, spec);
    check_names(errors, path, spec);
    scheduling::check_tolerations(errors, &path.child("tolerations"), list(spec, "tolerations"));
    dns::check_host_aliases(errors, &path.child("hostAliases"), list(spec, "hostAliases"));
    check_subdomain(errors, path, spec, "priorityClassName");
    if let Some(name) = non_null(spec, "runtimeClassName").and_then(Value::as_str) {
        checks::dns_subdomain(errors, &path.child("runtimeClassName"), name);
    }
    if let Some(policy) = non_null(spec, "preemptionPolicy").and_then(Value::as_str) {
        checks::required_one_of(errors, &path.child("preemptionPolicy"), policy, &["PreemptLowerPriority", "Never"]);
    }

    if has(spec, "overhead") {
        let path = path.child("overhead").child("limits");
        for (name, value) in entries(spec, "overhead") {
            resources::check_container_name(errors, &path.key(name), name);
            resources::check_quantity(errors, &path.key(name), name, value);
        }
    }

    platform::check(errors, path, spec);
    env::check_file_volumes(errors, path, spec);
}

fn check_subdomain(errors: &mut ErrorList, path: &Path, spec: &Value, name: &str) {
    let value = text(spec, name);
    if !value.is_empty() {
        checks::dns_subdomain(errors, &path.child(name), value);
    }
}

/// Validates the ServiceAccount, node and host names, and `activeDeadlineSeconds`.
fn check_names(errors: &mut ErrorList, path: &Path, spec: &Value) {
    check_subdomain(errors, path, spec, "serviceAccountName");
    check_subdomain(errors, path, spec, "nodeName");
    restart_rules::check_deadline(errors, &path.child("activeDeadlineSeconds"), spec);
    for name in ["hostname", "subdomain"] {
        let value = text(spec, name);
        if !value.is_empty() {
            checks::dns_label(errors, &path.child(name), value);
        }
    }
}

fn check_hostname_override(errors: &mut ErrorList, path: &Path, spec: &Value) {
    let Some(name) = non_null(spec, "hostnameOverride").and_then(Value::as_str) else { return };
    let path = path.child("hostnameOverride");
    if crate::json::flag(spec, "setHostnameAsFQDN") {
        let detail = "may not be specified when setHostnameAsFQDN is true";
        errors.push(FieldError::forbidden(&path, detail));
    }

    if crate::json::flag(spec, "hostNetwork") {
        errors.push(FieldError::forbidden(&path, "may not be specified when hostNetwork is true"));
    }
    if name.len() > 64 {
        errors.push(FieldError::too_long(&path, 64));
    }
    checks::dns_subdomain(errors, &path, name);
}

/// Validates `spec.resourceClaims`.
fn check_claims(errors: &mut ErrorList, path: &Path, claims: &[Value], metadata: &Value) {
    let mut seen = HashSet::new();
    for (index, claim) in claims.iter().enumerate() {
        if has(field(metadata, "annotations"), MIRROR) {
            errors.push(forbidden_without_path("static pods do not support resource claims"));
            continue;
        }

        let path = path.index(index);
        let name = text(claim, "name");
        let (by_name, by_template) =
            (non_null(claim, "resourceClaimName"), non_null(claim, "resourceClaimTemplateName"));
        if name.is_empty() {
            errors.push(FieldError::required(&path.child("name"), ""));
        } else if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path.child("name"), name));
        } else {
            checks::dns_label(errors, &path.child("name"), name);
        }

        let mut reject = |detail| {
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path, &RESOURCE_CLAIM.render(claim), detail))
        };
        match (by_name, by_template) {
            (Some(_), Some(_)) => {
                reject("at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified");
            }
            (None, None) => reject("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"),
            _ => {}
        }

        for field in ["resourceClaimName", "resourceClaimTemplateName"] {
            if let Some(name) = non_null(claim, field).and_then(Value::as_str) {
                checks::dns_subdomain(errors, &path.child(field), name);
            }
        }
    }
}
