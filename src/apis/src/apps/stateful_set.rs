//! Defaulting and validation for StatefulSet.

use std::collections::BTreeSet;

use apimachinery::field::{ErrorKind, ErrorList, FieldError, Path};
use serde_json::{Value, json};

use super::workload;
use crate::{
    checks,
    core::{claim_spec, pod, pod_template},
    golang::{Shape, Struct},
    json::{
        default, default_string, field, for_each_item, has, int, list, non_null, object_at, remove_field, set, text,
        with_field,
    },
    kind::Kind,
    metadata,
};

static ROLLING: Struct =
    Struct(&[("Partition", "partition", Shape::Int), ("MaxUnavailable", "maxUnavailable", Shape::Any)]);
static STRATEGY: Struct =
    Struct(&[("Type", "type", Shape::Str), ("RollingUpdate", "rollingUpdate", Shape::Pointer(&ROLLING))]);

/// The spec fields that an update may change.
const MUTABLE_FIELDS: &[&str] = &[
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

pub(crate) struct StatefulSet;

impl Kind for StatefulSet {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"replicas": 0, "availableReplicas": 0})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| {
            default(spec, "replicas", 1);
            default_string(spec, "podManagementPolicy", "OrderedReady");
            // Unlike in other workloads, an explicit `type: RollingUpdate` does not get a `rollingUpdate`.
            let strategy = field(spec, "updateStrategy");
            if text(strategy, "type").is_empty() || has(strategy, "rollingUpdate") {
                workload::rolling_defaults(spec, "updateStrategy", &[("partition", json!(0))]);
            }
            if let Some(policy) = object_at(spec, "persistentVolumeClaimRetentionPolicy") {
                default_string(policy, "whenDeleted", "Retain");
                default_string(policy, "whenScaled", "Retain");
            }

            default(spec, "revisionHistoryLimit", 10);
            default(spec, "serviceName", "");
            pod_template::workload_defaults(spec);

            for_each_item(spec, "volumeClaimTemplates", |claim| {
                set(claim, "apiVersion", "v1");
                set(claim, "kind", "PersistentVolumeClaim");
                default(claim, "metadata", json!({}));
                default(claim, "spec", json!({}));
                with_field(claim, "spec", pod::defaults::claim_defaults);
                default(claim, "status", json!({}));
                with_field(claim, "status", |status| default_string(status, "phase", "Pending"));
            });
        });
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", |spec| {
            pod_template::drop_disabled(spec, None);
            drop_max_unavailable(spec, None);
        });
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, old: &Value) {
        let old = field(old, "spec");
        with_field(new, "spec", |spec| {
            pod_template::drop_disabled(spec, Some(old));
            drop_max_unavailable(spec, Some(old));
        });
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let spec = field(object, "spec");
        check(errors, spec, true);
        let service = text(spec, "serviceName");
        if !service.is_empty() {
            checks::dns_label(errors, &Path::new("spec").child("serviceName"), service);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if workload::is_status(subresource) {
            check_status(errors, field(new, "status"), field(old, "status"));
            return;
        }

        let (spec, old) = (field(new, "spec"), field(old, "spec"));
        check(errors, spec, false);
        let names = [spec, old].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
        let mut names = names.filter(|name| !MUTABLE_FIELDS.contains(&name.as_str()));
        if names.any(|name| field(spec, name) != field(old, name)) {
            let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', \
                       'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
            errors.push(FieldError::forbidden(&Path::new("spec"), detail));
        }
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        workload::warn(object, old, warnings);
        let spec = field(object, "spec");
        for (index, claim) in list(spec, "volumeClaimTemplates").iter().enumerate() {
            let path = Path::new("spec").child("volumeClaimTemplates").index(index);
            pod::claim_warnings(&path, field(claim, "spec"), warnings);
        }
        if int(spec, "revisionHistoryLimit").is_some_and(|limit| limit < 0) {
            let detail = "a negative value retains all historical revisions; a value >= 0 is recommended";
            warnings.push(format!("spec.revisionHistoryLimit: {detail}"));
        }
    }
}

/// Drops `maxUnavailable`, which the controller does not implement, unless the old object has it.
fn drop_max_unavailable(spec: &mut Value, old: Option<&Value>) {
    let in_use = old.is_some_and(|old| has(field(field(old, "updateStrategy"), "rollingUpdate"), "maxUnavailable"));
    if !in_use {
        with_field(spec, "updateStrategy", |strategy| {
            with_field(strategy, "rollingUpdate", |rolling| remove_field(rolling, "maxUnavailable"));
        });
    }
}

/// Validates a spec. `volumeClaimTemplates` is immutable, so it is validated only on create.
fn check(errors: &mut ErrorList, spec: &Value, is_create: bool) {
    let path = Path::new("spec");
    let policy_path = path.child("podManagementPolicy");
    match text(spec, "podManagementPolicy") {
        "OrderedReady" | "Parallel" => {}
        "" => errors.push(FieldError::required(&policy_path, "")),
        other => errors.push(FieldError::invalid(&policy_path, other, "must be 'OrderedReady' or 'Parallel'")),
    }

    check_strategy(errors, &path.child("updateStrategy"), field(spec, "updateStrategy"));
    let retention = path.child("persistentVolumeClaimRetentionPolicy");
    for name in ["whenDeleted", "whenScaled"] {
        let value = text(field(spec, "persistentVolumeClaimRetentionPolicy"), name);
        checks::one_of(errors, &retention.child(name), value, &["Retain", "Delete"]);
    }

    workload::check_counts(errors, &path, spec, &["replicas", "minReadySeconds"]);
    if let Some(ordinals) = non_null(spec, "ordinals") {
        workload::check_counts(errors, &path.child("ordinals"), ordinals, &["start"]);
    }

    let claims = list(spec, "volumeClaimTemplates");
    for (index, claim) in claims.iter().enumerate().filter(|_| is_create) {
        let path = path.child("volumeClaimTemplates").index(index).child("spec");
        claim_spec::check(errors, &path, field(claim, "spec"));
    }

    let empty = "empty selector is invalid for statefulset";
    let Some(selector) = workload::check_selector(errors, &path, spec, empty, "") else { return };
    let (template_path, template) = (path.child("template"), field(spec, "template"));
    workload::check_selector_matches(errors, &template_path, template, &selector);

    // Kubernetes reports these twice: here and in the generic template validation.
    let meta = field(template, "metadata");
    metadata::check_labels(field(meta, "labels"), &template_path.child("labels"), errors);
    metadata::check_annotations(field(meta, "annotations"), &template_path.child("annotations"), errors);
    if claims.is_empty() {
        pod_template::check(errors, &template_path, template);
    } else {
        pod_template::check(errors, &template_path, &with_claims(template, claims));
    }
    pod_template::check_long_running(errors, &template_path, template, "StatefulSet");
}

/// Returns the template with a volume added for each claim template, as the Pods will have.
fn with_claims(template: &Value, claims: &[Value]) -> Value {
    let names: BTreeSet<_> = claims.iter().map(|claim| text(field(claim, "metadata"), "name")).collect();
    let volume = |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
    let mut volumes: Vec<_> = names.iter().map(volume).collect();
    let declared = list(field(template, "spec"), "volumes").iter();
    volumes.extend(declared.filter(|volume| !names.contains(text(volume, "name"))).cloned());
    let mut template = template.clone();
    with_field(&mut template, "spec", |spec| set(spec, "volumes", volumes));
    template
}

fn check_strategy(errors: &mut ErrorList, path: &Path, strategy: &Value) {
    let rolling = non_null(strategy, "rollingUpdate");
    match (text(strategy, "type"), rolling) {
        ("", _) => errors.push(FieldError::required(path, "")),
        ("OnDelete", Some(rolling)) => {
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            let path = path.child("rollingUpdate");
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path, &ROLLING.render(rolling), detail));
        }
        ("RollingUpdate", Some(rolling)) => {
            let path = path.child("rollingUpdate");
            checks::non_negative(errors, &path.child("partition"), int(rolling, "partition"));
            if has(rolling, "maxUnavailable") {
                workload::check_int_or_percent(errors, &path, rolling, "maxUnavailable");
                workload::check_at_most_100_percent(errors, &path, rolling, "maxUnavailable");
            }
        }
        ("OnDelete" | "RollingUpdate", None) => {}
        _ => {
            let detail = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(checks::rendered_error(ErrorKind::Invalid, path, &STRATEGY.render(strategy), detail));
        }
    }
}

fn check_status(errors: &mut ErrorList, status: &Value, old: &Value) {
    let counts = [
        "replicas",
        "readyReplicas",
        "currentReplicas",
        "updatedReplicas",
        "availableReplicas",
        "observedGeneration",
        "collisionCount",
    ];
    workload::check_counts(errors, &Path::new("status"), status, &counts);
    workload::check_replica_counts(errors, status, &counts[1..5], "status.readyReplicas");
    workload::check_collision_count(errors, status, old);
}
