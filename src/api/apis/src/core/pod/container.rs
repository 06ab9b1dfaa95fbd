//! Validation common to regular, init and ephemeral containers.

use std::collections::HashSet;

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::{env, ports, resources, security, spec::PodContext, volume_mount};
use crate::{
    checks,
    json::{field, list, text},
};

/// The supported image pull policies.
pub(crate) const PULL_POLICIES: &[&str] = &["Always", "IfNotPresent", "Never"];

/// Validates the fields that all container types share.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, container: &Value, pod_context: &PodContext<'_>) {
    let name = text(container, "name");
    if checks::required(errors, &path.child("name"), name) {
        checks::dns_label(errors, &path.child("name"), name);
    }

    checks::required(errors, &path.child("image"), text(container, "image"));
    let policy = text(container, "terminationMessagePolicy");
    checks::required_one_of(
        errors,
        &path.child("terminationMessagePolicy"),
        policy,
        &["File", "FallbackToLogsOnError"],
    );

    ports::check(errors, &path.child("ports"), list(container, "ports"));
    env::check(errors, &path.child("env"), list(container, "env"));
    env::check_env_from(errors, &path.child("envFrom"), list(container, "envFrom"));
    volume_mount::check_mounts(errors, &path.child("volumeMounts"), container, &pod_context.volumes);
    volume_mount::check_devices(errors, &path.child("volumeDevices"), container, &pod_context.volumes);
    checks::required_one_of(errors, &path.child("imagePullPolicy"), text(container, "imagePullPolicy"), PULL_POLICIES);
    resources::check_container(errors, &path.child("resources"), field(container, "resources"), pod_context);
    check_resize_policy(errors, &path.child("resizePolicy"), list(container, "resizePolicy"), pod_context);
    security::check_container(errors, &path.child("securityContext"), field(container, "securityContext"), pod_context);
}

fn check_resize_policy(errors: &mut ErrorList, path: &Path, policies: &[Value], pod_context: &PodContext<'_>) {
    let mut seen = HashSet::new();
    for (index, policy) in policies.iter().enumerate() {
        let resource = text(policy, "resourceName");
        let restart = text(policy, "restartPolicy");
        if !seen.insert(resource) {
            errors.push(FieldError::duplicate(&path.index(index), resource));
        }
        checks::required_one_of(errors, path, resource, &["cpu", "memory"]);
        checks::required_one_of(errors, path, restart, &["NotRequired", "RestartContainer"]);
        if pod_context.restart_policy == "Never" && restart != "NotRequired" {
            errors.push(FieldError::invalid(path, restart, "must be 'NotRequired' when `restartPolicy` is 'Never'"));
        }
    }
}
