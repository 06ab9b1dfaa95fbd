//! Defaulting and validation for DaemonSet.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    selectors::LabelSelector,
};
use serde_json::{Value, json};

use super::workload;
use crate::{
    checks,
    core::pod_template,
    golang::{Shape, Struct},
    json::{default, field, flag, has, list, non_null, text, with_field},
    kind::Kind,
    labels,
};

static ROLLING: Struct =
    Struct(&[("MaxUnavailable", "maxUnavailable", Shape::Any), ("MaxSurge", "maxSurge", Shape::Any)]);
static STRATEGY: Struct =
    Struct(&[("Type", "type", Shape::Str), ("RollingUpdate", "rollingUpdate", Shape::Pointer(&ROLLING))]);

/// The annotation that holds the template generation, for which `apps/v1` has no field.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(object: &Value) -> i64 {
    let annotation =
        field(field(object, "metadata"), "annotations").get(TEMPLATE_GENERATION_ANNOTATION).and_then(Value::as_str);
    annotation.and_then(|number| number.parse().ok()).unwrap_or_default()
}

fn set_template_generation(object: &mut Value, generation: i64) {
    default(object, "metadata", json!({}));
    with_field(object, "metadata", |metadata| {
        default(metadata, "annotations", json!({}));
        if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.insert(TEMPLATE_GENERATION_ANNOTATION.to_owned(), generation.to_string().into());
        }
    });
}

pub(crate) struct DaemonSet;

impl Kind for DaemonSet {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"currentNumberScheduled": 0, "desiredNumberScheduled": 0, "numberMisscheduled": 0, "numberReady": 0})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        let generation = template_generation(object);
        set_template_generation(object, generation);
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| {
            let values = [("maxUnavailable", json!(1)), ("maxSurge", json!(0))];
            workload::rolling_defaults(spec, "updateStrategy", &values);
            default(spec, "revisionHistoryLimit", 10);
            pod_template::workload_defaults(spec);
        });
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", |spec| pod_template::drop_disabled(spec, None));
        set_template_generation(object, 1);
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, old: &Value) {
        let template = |object: &Value| field(field(object, "spec"), "template").clone();
        let changed = template(new) != template(old);
        set_template_generation(new, template_generation(old) + i64::from(changed));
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
        workload::check_selector_unchanged(errors, &Path::new("spec"), field(new, "spec"), field(old, "spec"));
        check(errors, field(new, "spec"));
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        workload::warn_template(object, old, warnings);
    }
}

fn check(errors: &mut ErrorList, spec: &Value) {
    let path = Path::new("spec");
    let selector = field(spec, "selector");
    labels::check_selector(errors, &path.child("selector"), selector);
    let template = field(spec, "template");
    let template_path = path.child("template");
    if let Ok(parsed) = LabelSelector::from_value(selector)
        && !parsed.is_empty()
    {
        workload::check_selector_matches(errors, &template_path, template, &parsed);
    }

    if !selector.is_null() && workload::is_empty(selector) {
        let detail = "empty selector is invalid for daemonset";
        errors.push(workload::invalid_selector(&path.child("selector"), selector, detail));
    }

    pod_template::check(errors, &template_path, template);
    check_disks(errors, &template_path.child("spec").child("volumes"), list(field(template, "spec"), "volumes"));
    pod_template::check_long_running(errors, &template_path, template, "DaemonSet");
    workload::check_counts(errors, &path, spec, &["minReadySeconds"]);
    check_strategy(errors, &path.child("updateStrategy"), field(spec, "updateStrategy"));
    workload::check_counts(errors, &path, spec, &["revisionHistoryLimit"]);
}

/// GCE persistent disks must be read-only, because every node mounts them.
fn check_disks(errors: &mut ErrorList, path: &Path, volumes: &[Value]) {
    for (index, volume) in volumes.iter().enumerate() {
        if non_null(volume, "gcePersistentDisk").is_some_and(|disk| !flag(disk, "readOnly")) {
            let path = path.index(index).child("gcePersistentDisk").child("readOnly");
            let detail = "must be true for replicated pods > 1; GCE PD can only be mounted on multiple machines if it is read-only";
            errors.push(FieldError::invalid(&path, false, detail));
        }
    }
}

fn check_strategy(errors: &mut ErrorList, path: &Path, strategy: &Value) {
    match text(strategy, "type") {
        "OnDelete" => {}
        "RollingUpdate" if !has(strategy, "rollingUpdate") => {
            errors.push(FieldError::required(&path.child("rollingUpdate"), ""));
        }
        "RollingUpdate" => {
            let path = path.child("rollingUpdate");
            let rolling = field(strategy, "rollingUpdate");
            for name in ["maxUnavailable", "maxSurge"] {
                workload::check_int_or_percent(errors, &path, rolling, name);
            }

            for name in ["maxUnavailable", "maxSurge"] {
                workload::check_at_most_100_percent(errors, &path, rolling, name);
            }

            let [unavailable, surge] =
                ["maxUnavailable", "maxSurge"].map(|name| workload::int_or_percent_value(field(rolling, name)) != 0);
            if unavailable && surge {
                let detail = "may not be set when maxUnavailable is non-zero";
                errors.push(FieldError::invalid(&path.child("maxSurge"), field(rolling, "maxSurge").clone(), detail));
            }

            if !unavailable && !surge {
                errors.push(FieldError::required(&path.child("maxUnavailable"), "cannot be 0 when maxSurge is 0"));
            }
        }
        _ => {
            let rendered = format!("{}: supported values: \"RollingUpdate\", \"OnDelete\"", STRATEGY.render(strategy));
            errors.push(checks::rendered_error(ErrorKind::NotSupported, path, &rendered, ""));
        }
    }
}

fn check_status(errors: &mut ErrorList, status: &Value, old: &Value) {
    let counts = [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
        "collisionCount",
    ];
    workload::check_counts(errors, &Path::new("status"), status, &counts);
    workload::check_collision_count(errors, status, old);
}
