//! Defaulting and validation for Job.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta,
    selectors::LabelSelector,
};
use serde_json::{Map, Value, json};

use super::{job_spec, job_status};
use crate::{
    apps::workload,
    checks,
    core::{pod, pod_template},
    golang::{self, Struct},
    json::{
        copy_field, default, default_string, field, flag, for_each_item, has, int, list, non_null, object_at,
        remove_field, set, text, with_field,
    },
    kind::Kind,
    labels, metadata,
};

/// The labels that hold a Job's UID and name on its Pods: the legacy key, then the prefixed one.
const UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
const NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];

pub(crate) struct Job;

impl Kind for Job {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| {
            if !has(spec, "completions") && !has(spec, "parallelism") {
                default(spec, "completions", 1);
            }
            default(spec, "parallelism", 1);

            // With a per-index limit, the overall limit defaults to unlimited.
            default(spec, "backoffLimit", if has(spec, "backoffLimitPerIndex") { i32::MAX } else { 6 });
            default(spec, "completionMode", "NonIndexed");
            default(spec, "suspend", false);
            default(spec, "manualSelector", false);
            let has_failure_policy = has(spec, "podFailurePolicy");
            default(spec, "podReplacementPolicy", if has_failure_policy { "Failed" } else { "TerminatingOrFailed" });
            failure_policy_defaults(spec);
            pod_template::workload_defaults(spec);
        });

        let from_template = template_labels(object).as_object();
        if let Some(labels) = from_template.filter(|labels| !labels.is_empty()).cloned()
            && let Some(metadata) = object_at(object, "metadata")
            && field(metadata, "labels").as_object().is_none_or(Map::is_empty)
        {
            set(metadata, "labels", labels);
        }
    }

    fn prepare_for_create(&self, object: &mut Value) {
        let uid = meta::uid(object).to_owned();
        let name = meta::name(object).to_owned();
        // Job labels that were copied from the template also get the generated labels.
        let job_labels = field(field(object, "metadata"), "labels");
        let inherits_labels = job_labels.as_object().is_none_or(Map::is_empty) || job_labels == template_labels(object);
        with_field(object, "spec", |spec| {
            pod_template::drop_disabled(spec, None);
            if !flag(spec, "manualSelector") {
                generate_selector(spec, &uid, &name);
            }
        });

        if inherits_labels {
            let labels = template_labels(object).clone();
            if labels.is_object() {
                meta::set(object, "labels", labels);
            }
        }
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, old: &Value) {
        with_field(new, "spec", |spec| pod_template::drop_disabled(spec, Some(field(old, "spec"))));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check_labels(errors, object);
        check(errors, field(object, "spec"));
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if !workload::is_status(subresource) {
            metadata::validate(&|name| self.check_name(name), new, errors);
            check_labels(errors, new);
            check(errors, field(new, "spec"));
        }
        metadata::validate_change(new, old, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if workload::is_status(subresource) {
            job_status::check(errors, new, old);
            return;
        }
        let spec = field(new, "spec");
        let old_spec = field(old, "spec");
        check(errors, spec);
        check_immutable_fields(errors, spec, old_spec, field(old, "status"));
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        if old.is_none() {
            pod::warn_workload_name(object, warnings);
        }
        if workload::is_generation_changed(object, old) {
            spec_warnings(&Path::new("spec"), field(object, "spec"), warnings);
        }
    }
}

fn template_labels(job: &Value) -> &Value {
    field(field(field(field(job, "spec"), "template"), "metadata"), "labels")
}

/// Defaults the `onPodConditions` patterns of the Pod failure policy.
pub(super) fn failure_policy_defaults(spec: &mut Value) {
    with_field(spec, "podFailurePolicy", |policy| {
        for_each_item(policy, "rules", |rule| {
            for_each_item(rule, "onPodConditions", |condition| default_string(condition, "status", "True"));
        });
    });
}

/// Adds the UID and name labels to the template, and selects Pods by the UID label.
fn generate_selector(spec: &mut Value, uid: &str, name: &str) {
    default(spec, "template", json!({}));
    with_field(spec, "template", |template| {
        if let Some(metadata) = object_at(template, "metadata")
            && let Some(labels) = object_at(metadata, "labels")
        {
            for (keys, value) in [(NAME_LABELS, name), (UID_LABELS, uid)] {
                // Values set by the client are kept; validation rejects them if they are wrong.
                keys.iter().for_each(|key| default(labels, key, value));
            }
        }
    });

    if let Some(selector) = object_at(spec, "selector")
        && let Some(labels) = object_at(selector, "matchLabels")
    {
        default(labels, UID_LABELS[1], uid);
    }
}

/// Validates the generated labels and selector of a Job without `manualSelector`.
fn check_labels(errors: &mut ErrorList, job: &Value) {
    let spec = field(job, "spec");
    if flag(spec, "manualSelector") || !has(spec, "selector") {
        return;
    }

    let uid = meta::uid(job);
    let name = meta::name(job);
    if uid.is_empty() {
        errors.push(FieldError::required(&Path::new("metadata").child("uid"), ""));
    }

    let path = Path::new("spec").child("template").child("metadata").child("labels");
    let pod_labels = field(field(field(spec, "template"), "metadata"), "labels");
    let expected: Vec<_> =
        [0, 1].iter().flat_map(|form| [(UID_LABELS[*form], uid), (NAME_LABELS[*form], name)]).collect();
    for (key, value) in &expected {
        match non_null(pod_labels, key).and_then(Value::as_str) {
            None => errors.push(FieldError::required(&path.key(key), format!("must be '{value}'"))),
            Some(other) if other != *value => {
                errors.push(FieldError::invalid(&path.key(key), other, format!("must be '{value}'")));
            }
            Some(_) => {}
        }
    }

    let selector = field(spec, "selector");
    if let Ok(parsed) = LabelSelector::from_value(selector)
        && !parsed.matches_by(|key| expected.iter().find(|(other, _)| *other == key).map(|(_, value)| *value))
    {
        let path = Path::new("spec").child("selector");
        errors.push(workload::invalid_selector(&path, selector, "`selector` not auto-generated"));
    }
}

fn check(errors: &mut ErrorList, spec: &Value) {
    let path = Path::new("spec");
    job_spec::check(errors, &path, spec);
    let selector = field(spec, "selector");
    let selector_path = path.child("selector");
    if selector.is_null() {
        errors.push(FieldError::required(&selector_path, ""));
    }

    labels::check_selector(errors, &selector_path, selector);
    if let Ok(parsed) = LabelSelector::from_value(selector)
        && !parsed.is_empty()
    {
        workload::check_selector_matches(errors, &path.child("template"), field(spec, "template"), &parsed);
    }
}

/// Rejects changes to immutable spec fields.
fn check_immutable_fields(errors: &mut ErrorList, spec: &Value, old: &Value, status: &Value) {
    let path = Path::new("spec");
    check_completions(errors, &path.child("completions"), spec, old);
    workload::check_selector_unchanged(errors, &path, spec, old);
    check_template(errors, &path.child("template"), spec, old, status);
    checks::immutable(errors, &path.child("completionMode"), spec, old, "completionMode");

    let check_struct = |errors: &mut ErrorList, name: &str, shape: &Struct| {
        checks::immutable_struct(errors, &path.child(name), field(spec, name), field(old, name), shape);
    };
    check_struct(errors, "podFailurePolicy", &job_spec::FAILURE_POLICY);
    checks::immutable(errors, &path.child("backoffLimitPerIndex"), spec, old, "backoffLimitPerIndex");
    checks::immutable(errors, &path.child("managedBy"), spec, old, "managedBy");
    check_struct(errors, "successPolicy", &job_spec::SUCCESS_POLICY);
}

/// `completions` is immutable, except in an Indexed Job that changes it together with `parallelism`.
fn check_completions(errors: &mut ErrorList, path: &Path, spec: &Value, old: &Value) {
    if text(spec, "completionMode") != "Indexed" {
        checks::immutable(errors, path, spec, old, "completions");
        return;
    }

    let completions = int(spec, "completions");
    let parallelism = int(spec, "parallelism");
    if completions == int(old, "completions") || completions.is_none() || parallelism.is_none() {
        return;
    }

    if completions != parallelism {
        let detail = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(path, completions.unwrap_or_default(), detail));
    }
}

/// The template is immutable, except for the metadata, scheduling directives and resources of an idle suspended Job.
fn check_template(errors: &mut ErrorList, path: &Path, spec: &Value, old: &Value, status: &Value) {
    let template = field(spec, "template");
    let old_template = field(old, "template");
    if template == old_template {
        return;
    }

    let new_pod = field(template, "spec");
    let old_pod = field(old_template, "spec");
    if is_suspended_and_idle(old, status) {
        if *new_pod != with_mutable_fields(old_pod, new_pod) {
            let rendered = pod::golang::render(new_pod);
            errors.push(checks::rendered_error(ErrorKind::Invalid, &path.child("spec"), &rendered, checks::IMMUTABLE));
        }
        return;
    }

    let metadata = field(template, "metadata");
    if new_pod != old_pod
        || golang::METADATA.render(metadata) != golang::METADATA.render(field(old_template, "metadata"))
    {
        let rendered = golang::render_template(metadata, &pod::golang::render(new_pod));
        errors.push(checks::rendered_error(ErrorKind::Invalid, path, &rendered, checks::IMMUTABLE));
    }
}

/// Whether a Job is suspended and has no active Pods, because it never started or its controller has stopped them.
fn is_suspended_and_idle(spec: &Value, status: &Value) -> bool {
    let is_stopped = !has(status, "startTime") || job_status::condition_status(status, "Suspended") == "True";
    flag(spec, "suspend") && is_stopped && int(status, "active").unwrap_or_default() == 0
}

/// Returns the old Pod spec with the mutable fields copied from the new one.
fn with_mutable_fields(old: &Value, new: &Value) -> Value {
    let mut expected = old.clone();
    for name in ["nodeSelector", "tolerations", "schedulingGates"] {
        copy_field(&mut expected, new, name);
    }

    let affinity = field(new, "affinity");
    if has(&expected, "affinity") || has(affinity, "nodeAffinity") {
        if let Some(expected_affinity) = object_at(&mut expected, "affinity") {
            copy_field(expected_affinity, affinity, "nodeAffinity");
        }
        if field(&expected, "affinity") == &json!({}) && affinity.is_null() {
            remove_field(&mut expected, "affinity");
        }
    }

    for name in ["containers", "initContainers"] {
        let containers = list(new, name);
        for (index, container) in expected.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten().enumerate()
        {
            if let Some(new_container) = containers.get(index) {
                copy_field(container, new_container, "resources");
            }
        }
    }
    expected
}

/// Adds warnings about the Job spec at `path`.
pub(super) fn spec_warnings(path: &Path, spec: &Value, warnings: &mut Vec<String>) {
    let exceeds = |name, limit| int(spec, name).is_some_and(|value| value > limit);
    if text(spec, "completionMode") == "Indexed" && exceeds("completions", 100_000) && exceeds("parallelism", 10_000) {
        warnings.push(
            "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
             Kubernetes might not be able to track completedIndexes when a big number of indexes fail"
                .into(),
        );
    }
    pod::spec_warnings(&path.child("template"), field(spec, "template"), warnings);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job() -> Value {
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        let mut job =
            json!({"metadata": {"name": "j", "uid": "u"}, "spec": {"suspend": true, "template": {"spec": pod}}});
        crate::set_defaults("batch", "v1", "Job", &mut job);
        crate::prepare_for_create("batch", "Job", &mut job);
        job
    }

    fn fields(errors: &ErrorList) -> Vec<&str> {
        errors.iter().map(|error| error.field.as_str()).collect()
    }

    #[test]
    fn generated_selector_matches_template_labels() {
        let job = job();
        assert!(crate::validate_create("batch", "Job", &job).is_empty());
        assert_eq!(job["spec"]["selector"]["matchLabels"], json!({"batch.kubernetes.io/controller-uid": "u"}));
        let mut other = job.clone();
        other["spec"]["template"]["metadata"]["labels"]["job-name"] = "k".into();
        let errors = crate::validate_create("batch", "Job", &other);
        assert_eq!(fields(&errors), ["spec.template.metadata.labels[job-name]"]);
    }

    #[test]
    fn scheduling_directives_are_mutable_only_while_suspended() {
        let old = job();
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["nodeSelector"] = json!({"zone": "a"});
        assert!(crate::validate_update("batch", "Job", None, &new, &old).is_empty());
        let mut running = old.clone();
        running["spec"]["suspend"] = false.into();
        let errors = crate::validate_update("batch", "Job", None, &new, &running);
        assert_eq!(fields(&errors), ["spec.template"]);
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert!(errors[0].contains("\"NodeSelector\":{\"zone\":\"a\"}"), "{errors:?}");
    }

    #[test]
    fn resources_of_a_started_job_are_mutable_once_its_pods_have_stopped() {
        let check = |status: Value| {
            let mut old = job();
            old["status"] = status;
            old["status"]["startTime"] = "2026-01-01T00:00:00Z".into();
            let mut new = old.clone();
            new["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
            crate::validate_update("batch", "Job", None, &new, &old)
        };
        let suspended = json!([{"type": "Suspended", "status": "True"}]);
        assert!(check(json!({"conditions": suspended})).is_empty());
        assert_eq!(fields(&check(json!({"conditions": suspended, "active": 1}))), ["spec.template"]);
        assert_eq!(fields(&check(json!({}))), ["spec.template"]);
    }

    #[test]
    fn template_labels_are_mutable_only_while_suspended() {
        let mut old = job();
        let mut new = old.clone();
        new["spec"]["template"]["metadata"]["labels"]["queue"] = "a".into();
        assert!(crate::validate_update("batch", "Job", None, &new, &old).is_empty());

        old["spec"]["suspend"] = false.into();
        assert_eq!(fields(&crate::validate_update("batch", "Job", None, &new, &old)), ["spec.template"]);
    }
}
