//! Defaulting and validation for Deployment.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta,
};
use serde_json::{Value, json};

use super::workload;
use crate::{
    checks,
    core::pod_template,
    golang::{Shape, Struct},
    json::{copy_field, default, field, has, int, text, with_field},
    kind::Kind,
    metadata,
};

static ROLLING: Struct =
    Struct(&[("MaxUnavailable", "maxUnavailable", Shape::Any), ("MaxSurge", "maxSurge", Shape::Any)]);
static STRATEGY: Struct =
    Struct(&[("Type", "type", Shape::Str), ("RollingUpdate", "rollingUpdate", Shape::Pointer(&ROLLING))]);

pub(crate) struct Deployment;

impl Kind for Deployment {
    fn has_generation(&self) -> bool {
        true
    }

    fn is_new_generation(&self, new: &Value, old: &Value) -> bool {
        metadata::is_desired_state_changed(new, old) || meta::annotations(new) != meta::annotations(old)
    }

    fn has_status(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| {
            default(spec, "replicas", 1);
            let percent = json!("25%");
            workload::rolling_defaults(spec, "strategy", &[("maxUnavailable", percent.clone()), ("maxSurge", percent)]);
            default(spec, "revisionHistoryLimit", 10);
            default(spec, "progressDeadlineSeconds", 600);
            pod_template::workload_defaults(spec);
        });
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", |spec| pod_template::drop_disabled(spec, None));
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        if workload::is_status(subresource) {
            with_field(new, "metadata", |metadata| copy_field(metadata, field(old, "metadata"), "labels"));
            return;
        }
        with_field(new, "spec", |spec| pod_template::drop_disabled(spec, Some(field(old, "spec"))));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check(errors, field(object, "spec"));
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if workload::is_status(subresource) {
            check_status(errors, field(new, "status"), field(old, "status"));
            return;
        }
        check(errors, field(new, "spec"));
        workload::check_selector_unchanged(errors, &Path::new("spec"), field(new, "spec"), field(old, "spec"));
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        workload::warn(object, old, warnings);
    }
}

fn check(errors: &mut ErrorList, spec: &Value) {
    let path = Path::new("spec");
    workload::check_counts(errors, &path, spec, &["replicas"]);
    let empty = "empty selector is invalid for deployment";
    if let Some(selector) = workload::check_selector(errors, &path, spec, empty, "invalid label selector") {
        workload::check_replicated(errors, &path.child("template"), field(spec, "template"), &selector);
    }

    check_strategy(errors, &path.child("strategy"), field(spec, "strategy"));
    workload::check_counts(
        errors,
        &path,
        spec,
        &["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"],
    );

    if let Some(deadline) = int(spec, "progressDeadlineSeconds")
        && deadline <= int(spec, "minReadySeconds").unwrap_or_default()
    {
        let path = path.child("progressDeadlineSeconds");
        errors.push(FieldError::invalid(&path, deadline, "must be greater than minReadySeconds"));
    }
}

fn check_strategy(errors: &mut ErrorList, path: &Path, strategy: &Value) {
    let rolling_path = path.child("rollingUpdate");
    match text(strategy, "type") {
        "Recreate" if has(strategy, "rollingUpdate") => {
            let detail = "may not be specified when strategy `type` is 'Recreate'";
            errors.push(FieldError::forbidden(&rolling_path, detail));
        }
        "Recreate" => {}
        "RollingUpdate" => {
            let rolling = field(strategy, "rollingUpdate");
            workload::check_int_or_percent(errors, &rolling_path, rolling, "maxUnavailable");
            workload::check_int_or_percent(errors, &rolling_path, rolling, "maxSurge");
            let unavailable = field(rolling, "maxUnavailable");
            if workload::int_or_percent_value(unavailable) == 0
                && workload::int_or_percent_value(field(rolling, "maxSurge")) == 0
            {
                let detail = "may not be 0 when `maxSurge` is 0";
                errors.push(FieldError::invalid(&rolling_path.child("maxUnavailable"), unavailable.clone(), detail));
            }
            workload::check_at_most_100_percent(errors, &rolling_path, rolling, "maxUnavailable");
        }
        _ => {
            let rendered = format!("{}: supported values: \"Recreate\", \"RollingUpdate\"", STRATEGY.render(strategy));
            errors.push(checks::rendered_error(ErrorKind::NotSupported, path, &rendered, ""));
        }
    }
}

fn check_status(errors: &mut ErrorList, status: &Value, old: &Value) {
    let counts = [
        "observedGeneration",
        "replicas",
        "updatedReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "terminatingReplicas",
        "collisionCount",
    ];
    workload::check_counts(errors, &Path::new("status"), status, &counts);
    workload::check_replica_counts(errors, status, &counts[2..5], "readyReplicas");
    workload::check_collision_count(errors, status, old);
}
