//! The `PodSecurity` plugin: applies the Pod Security Standards that a namespace's labels select.

pub mod audit;
mod checks;

use std::{collections::BTreeMap, fmt};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta,
    status::{GroupKind, Status},
    typed_view::{self, DecodeError, decode_without_metadata},
};
use auth::ObjectReader;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::{CronJob, Job},
        core::v1::{PodSpec, PodTemplate, PodTemplateSpec, ReplicationController},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::Value;

use self::checks::Violation;
use crate::{
    Operation, Request,
    pod_cache::{PodCache, PodView},
};

const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security Standards level, ordered from least to most strict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No restrictions.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Allows only settings that are known to be safe.
    Restricted,
}

/// A level, pinned to a Kubernetes version (`v1.x` or `latest`).
#[derive(Debug, Clone, PartialEq, Eq)]
struct Policy {
    level: Level,
    version: String,
}

impl Policy {
    /// Reads the policy for `mode` (`enforce`, `audit` or `warn`) from a namespace's labels. Invalid labels fall back to
    /// the same values as in Kubernetes.
    fn from_labels(namespace: &ObjectMeta, mode: &str) -> Self {
        let level = match label(namespace, &format!("{LABEL_PREFIX}{mode}")) {
            None | Some("privileged") => Level::Privileged,
            Some("baseline") => Level::Baseline,
            Some("restricted") => Level::Restricted,
            // Only `enforce` fails closed. For the other modes that would only produce unrequested warnings.
            Some(_) if mode == "enforce" => Level::Restricted,
            Some(_) => Level::Privileged,
        };
        let version =
            label(namespace, &format!("{LABEL_PREFIX}{mode}-version")).filter(|version| is_valid_version(version));
        Self { level, version: version.unwrap_or("latest").to_owned() }
    }

    /// Reads the `warn` policy, which defaults to a valid `enforce` policy.
    fn for_warnings(namespace: &ObjectMeta) -> Self {
        let mode_label = |mode: &str| label(namespace, &format!("{LABEL_PREFIX}{mode}"));
        let warn = Self::from_labels(namespace, "warn");
        if mode_label("warn").is_some() || !matches!(mode_label("enforce"), Some("baseline" | "restricted")) {
            return warn;
        }

        let enforce = Self::from_labels(namespace, "enforce");
        if mode_label("warn-version").is_some() { Self { level: enforce.level, ..warn } } else { enforce }
    }

    fn violations(&self, pod: &PodView) -> Vec<Violation> {
        let minor = self.version.strip_prefix("v1.").and_then(|minor| minor.parse().ok());
        checks::violations(self.level, minor, pod)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        write!(formatter, "{level}:{}", self.version)
    }
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

fn is_valid_version(version: &str) -> bool {
    let minor = version.strip_prefix("v1.");
    version == "latest"
        || minor.is_some_and(|minor| {
            minor == "0" || !minor.starts_with('0') && minor.parse::<u32>().is_ok() && !minor.starts_with('+')
        })
}

fn details(violations: &[Violation]) -> String {
    let describe = |violation: &Violation| {
        if violation.detail.is_empty() {
            violation.reason.clone()
        } else {
            format!("{} ({})", violation.reason, violation.detail)
        }
    };
    violations.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn reasons(violations: &[Violation]) -> String {
    violations.iter().map(|violation| violation.reason.as_str()).collect::<Vec<_>>().join(", ")
}

/// Rejects a Pod that violates its namespace's `enforce` policy, and returns warnings for the `warn` policy. Also validates
/// the Pod Security labels of namespaces.
pub fn validate(request: &Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<Vec<String>, Status> {
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(Vec::new());
    }
    let Some(object) = request.object.as_deref() else { return Ok(Vec::new()) };
    match (request.group, request.resource, request.subresource) {
        ("", "namespaces", "") => validate_namespace(request, object, reader),
        ("", "pods", "" | "ephemeralcontainers" | "resize") => validate_pod(request, pods, reader),
        (_, _, "") => validate_workload(request, object, reader),
        _ => Ok(Vec::new()),
    }
}

fn namespace_metadata(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<Option<ObjectMeta>, Status> {
    let namespace = reader.get("", "namespaces", "", request.namespace);
    namespace.map(|namespace| request.decode(&namespace, typed_view::decode_metadata)).transpose()
}

fn validate_pod(request: &Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<Vec<String>, Status> {
    let Some(namespace) = namespace_metadata(request, reader)? else { return Ok(Vec::new()) };
    let enforce = Policy::from_labels(&namespace, "enforce");
    let warn = Policy::from_labels(&namespace, "warn");
    if enforce.level == Level::Privileged && warn.level == Level::Privileged {
        return Ok(Vec::new());
    }

    let Some(pod) = pods.pod(request)? else { return Ok(Vec::new()) };
    if pods.old_pod(request)?.is_some_and(|old| !is_significant_update(pod, old)) {
        return Ok(Vec::new());
    }

    let violations = enforce.violations(pod);
    if !violations.is_empty() {
        let reason = format!("violates PodSecurity {:?}: {}", enforce.to_string(), details(&violations));
        return Err(request.forbidden(&reason));
    }
    Ok(warnings(&warn, pod))
}

fn warnings(policy: &Policy, pod: &PodView) -> Vec<String> {
    let violations = policy.violations(pod);
    if violations.is_empty() {
        return Vec::new();
    }
    vec![format!("would violate PodSecurity {:?}: {}", policy.to_string(), details(&violations))]
}

/// Returns whether an update changes anything that could affect the Pod's security. Other updates are exempt, so a Pod
/// that predates the policy can still be relabelled or finalized.
fn is_significant_update(new: &PodView, old: &PodView) -> bool {
    let significant_fields = |pod: &PodView| {
        let spec = PodSpec {
            active_deadline_seconds: None,
            tolerations: None,
            scheduling_gates: None,
            node_name: None,
            termination_grace_period_seconds: None,
            ..pod.spec.clone()
        };
        let mut profiles = pod.metadata.annotations.clone().unwrap_or_default();
        profiles.retain(|key, _| key.contains("seccomp.security.alpha") || key.contains("apparmor.security.beta"));
        (spec, profiles)
    };
    significant_fields(new) != significant_fields(old)
}

type TemplateDecoder = fn(&Value) -> Result<Option<PodTemplateSpec>, DecodeError>;

/// Returns the function that extracts a workload's Pod template, or `None` if the resource has no template.
fn template_decoder(group: &str, resource: &str) -> Option<TemplateDecoder> {
    let decoder: TemplateDecoder = match (group, resource) {
        ("", "podtemplates") => |object| Ok(decode_without_metadata::<PodTemplate>(object)?.template),
        ("", "replicationcontrollers") => {
            |object| Ok(decode_without_metadata::<ReplicationController>(object)?.spec.and_then(|spec| spec.template))
        }
        ("apps", "deployments") => {
            |object| Ok(decode_without_metadata::<Deployment>(object)?.spec.map(|spec| spec.template))
        }
        ("apps", "replicasets") => {
            |object| Ok(decode_without_metadata::<ReplicaSet>(object)?.spec.and_then(|spec| spec.template))
        }
        ("apps", "statefulsets") => {
            |object| Ok(decode_without_metadata::<StatefulSet>(object)?.spec.map(|spec| spec.template))
        }
        ("apps", "daemonsets") => {
            |object| Ok(decode_without_metadata::<DaemonSet>(object)?.spec.map(|spec| spec.template))
        }
        ("batch", "jobs") => |object| Ok(decode_without_metadata::<Job>(object)?.spec.map(|spec| spec.template)),
        ("batch", "cronjobs") => {
            |object| Ok(decode_without_metadata::<CronJob>(object)?.spec.job_template.spec.map(|spec| spec.template))
        }
        _ => return None,
    };
    Some(decoder)
}

/// Warns about a workload whose Pod template violates the `warn` policy. Enforcement happens when its Pods are created.
fn validate_workload(request: &Request<'_>, object: &Value, reader: &dyn ObjectReader) -> Result<Vec<String>, Status> {
    let Some(decode_template) = template_decoder(request.group, request.resource) else { return Ok(Vec::new()) };
    let Some(namespace) = namespace_metadata(request, reader)? else { return Ok(Vec::new()) };
    let warn = Policy::for_warnings(&namespace);
    if warn.level == Level::Privileged {
        return Ok(Vec::new());
    }

    Ok(match decode_template(object) {
        Ok(template) => template.map(|template| warnings(&warn, &template.into())).unwrap_or_default(),
        Err(error) => vec![format!("failed to evaluate PodSecurity {:?}: {error}", warn.to_string())],
    })
}

/// Returns an error for each Pod Security label whose value is invalid.
fn label_errors(namespace: &ObjectMeta) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let path = Path::new("metadata").child("labels");
    for mode in ["enforce", "audit", "warn"] {
        let name = format!("{LABEL_PREFIX}{mode}");
        if let Some(level) = label(namespace, &name)
            && !matches!(level, "privileged" | "baseline" | "restricted")
        {
            let detail = "must be one of privileged, baseline, restricted";
            errors.push(FieldError::invalid(&path.key(&name), level, detail));
        }
        let name = format!("{name}-version");
        if let Some(version) = label(namespace, &name).filter(|version| !is_valid_version(version)) {
            errors.push(FieldError::invalid(&path.key(&name), version, "must be \"latest\" or \"v1.x\""));
        }
    }

    errors
}

/// Rejects invalid labels, and warns about existing Pods that a stricter `enforce` policy would reject.
fn validate_namespace(request: &Request<'_>, object: &Value, reader: &dyn ObjectReader) -> Result<Vec<String>, Status> {
    let new = request.decode(object, typed_view::decode_metadata)?;
    let old = request.old.map(|old| request.decode(old, typed_view::decode_metadata)).transpose()?;

    // Errors that the stored object already has are tolerated, or they would block every other change to the namespace.
    let errors = label_errors(&new);
    let old_errors = old.as_ref().map(label_errors).unwrap_or_default();
    if !errors.is_empty()
        && errors.iter().any(|error| !old_errors.iter().any(|old| old.to_string() == error.to_string()))
    {
        let errors: ErrorList = errors.into_iter().collect();
        return Err(Status::invalid(&GroupKind::new("", "Namespace"), request.name, &errors));
    }

    let Some(old) = old else { return Ok(Vec::new()) };
    let enforce = Policy::from_labels(&new, "enforce");
    let old_enforce = Policy::from_labels(&old, "enforce");
    if enforce == old_enforce || enforce.version == old_enforce.version && enforce.level <= old_enforce.level {
        return Ok(Vec::new());
    }

    let mut pods_by_reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pod in reader.list("", "pods", Some(request.name)) {
        let summary = match PodView::decode(&pod) {
            Ok(pod) => reasons(&enforce.violations(&pod)),
            Err(error) => error.to_string(),
        };
        if !summary.is_empty() {
            pods_by_reasons.entry(summary).or_default().push(meta::name(&pod).to_owned());
        }
    }

    if pods_by_reasons.is_empty() {
        return Ok(Vec::new());
    }

    let mut lines: Vec<String> = pods_by_reasons
        .into_iter()
        .map(|(reasons, pods)| match pods.as_slice() {
            [pod] => format!("{pod}: {reasons}"),
            [pod, _] => format!("{pod} (and 1 other pod): {reasons}"),
            [pod, others @ ..] => format!("{pod} (and {} other pods): {reasons}", others.len()),
            [] => reasons,
        })
        .collect();
    lines.sort();

    lines.insert(
        0,
        format!(
            "existing pods in namespace {:?} violate the new PodSecurity enforce level {:?}",
            request.name,
            enforce.to_string()
        ),
    );
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn violations_use_upstream_messages() {
        let plain = json!({"containers": [{"name": "c", "image": "i"}]});
        let bad = json!({
            "hostNetwork": true, "containers": [{"name": "c", "securityContext": {"privileged": true}}],
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
        });
        let host = json!({"hostPID": true, "volumes": [{"name": "h", "hostPath": {"path": "/"}}], "containers": [{"name": "c"}]});
        let good = json!({
            "containers": [{"name": "c", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}],
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "t", "projected": {}}],
        });

        let several = json!({
            "containers": [
                {"name": "a", "ports": [{"hostPort": 80}, {"hostPort": 443}], "securityContext": {"capabilities": {"add": ["SYS_ADMIN", "KILL"]}}},
                {"name": "b", "securityContext": {"capabilities": {"add": ["NET_RAW"]}, "seccompProfile": {"type": "Unconfined"}}}],
            "securityContext": {"sysctls": [{"name": "kernel.msgmax"}], "seLinuxOptions": {"type": "spc_t", "user": "u"}},
        });

        for (level, spec, expected) in [
            (Level::Privileged, &bad, ""),
            (Level::Baseline, &plain, ""),
            (Level::Restricted, &good, ""),
            (
                Level::Restricted,
                &plain,
                "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), \
                 unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]), \
                 runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true), \
                 seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
            ),
            (
                Level::Restricted,
                &bad,
                "host namespaces (hostNetwork=true), privileged (container \"c\" must not set securityContext.privileged=true), \
                 allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), \
                 unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"])",
            ),
            (Level::Baseline, &host, "host namespaces (hostPID=true), hostPath volumes (volume \"h\")"),
            (
                Level::Baseline,
                &several,
                "non-default capabilities (containers \"a\", \"b\" must not include \"NET_RAW\", \"SYS_ADMIN\" in securityContext.capabilities.add), \
                 hostPort (container \"a\" uses hostPorts 443, 80), \
                 seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; user may not be set), \
                 seccompProfile (container \"b\" must not set securityContext.seccompProfile.type to \"Unconfined\"), \
                 forbidden sysctls (kernel.msgmax)",
            ),
        ] {
            let pod = PodView::decode(&json!({"spec": spec})).unwrap();
            assert_eq!(details(&checks::violations(level, None, &pod)), expected, "{level:?}");
        }
    }

    #[test]
    fn invalid_labels_are_reported() {
        let namespace = json!({"metadata": {"labels": {
            "pod-security.kubernetes.io/enforce": "nonsense", "pod-security.kubernetes.io/warn-version": "v2"}}});
        let namespace = typed_view::decode_metadata(&namespace).unwrap();
        let errors: Vec<String> = label_errors(&namespace).iter().map(ToString::to_string).collect();
        assert_eq!(
            errors,
            [
                "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"nonsense\": must be one of privileged, baseline, restricted",
                "metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: \"v2\": must be \"latest\" or \"v1.x\"",
            ]
        );
        assert!(is_valid_version("v1.36") && !is_valid_version("v1.01") && !is_valid_version("v1."));
    }

    #[test]
    fn user_namespace_relaxes_the_standards_since_v1_35() {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "runAsUser": 0,
            "procMount": "Unmasked", "seccompProfile": {"type": "RuntimeDefault"}});
        let all = "procMount, runAsNonRoot != true, runAsUser=0";
        for (level, version, host_users, expected) in [
            (Level::Restricted, "latest", false, "procMount"),
            (Level::Restricted, "v1.35", false, "procMount"),
            (Level::Restricted, "v1.34", false, all),
            (Level::Restricted, "latest", true, all),
            (Level::Baseline, "latest", false, ""),
            (Level::Baseline, "v1.34", false, "procMount"),
        ] {
            let spec = json!({"hostUsers": host_users, "containers": [{"name": "c", "securityContext": context}]});
            let pod = PodView::decode(&json!({"spec": spec})).unwrap();
            let policy = Policy { level, version: version.to_owned() };
            assert_eq!(reasons(&policy.violations(&pod)), expected, "{policy} {host_users}");
        }
    }
}
