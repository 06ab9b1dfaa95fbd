//! Defaulting and validation for PodTemplate and for the Pod templates in workloads.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::{Value, json};

use crate::{
    core::pod,
    json::{default, field, has, list, text, with_field},
    kind::Kind,
    metadata,
};

pub(crate) struct PodTemplate;

impl Kind for PodTemplate {
    fn has_generation(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "template", template_defaults);
    }

    fn prepare_for_create(&self, object: &mut Value) {
        drop_disabled(object, None);
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, old: &Value) {
        drop_disabled(new, Some(old));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check(errors, &Path::new("template"), field(object, "template"));
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        check(errors, &Path::new("template"), field(new, "template"));
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        pod::spec_warnings(&Path::new("template"), field(object, "template"), warnings);
    }
}

/// Defaults a `PodTemplateSpec`.
pub(crate) fn template_defaults(template: &mut Value) {
    default(template, "metadata", json!({}));
    default(template, "spec", json!({}));
    with_field(template, "spec", pod::spec_defaults);
}

/// Defaults the `template` field of a workload spec.
pub(crate) fn workload_defaults(spec: &mut Value) {
    default(spec, "template", json!({}));
    with_field(spec, "template", template_defaults);
}

/// Drops the disabled fields from the `template` of `parent`.
pub(crate) fn drop_disabled(parent: &mut Value, old: Option<&Value>) {
    let old = old.map(|old| field(field(old, "template"), "spec"));
    with_field(parent, "template", |template| with_field(template, "spec", |spec| pod::drop_disabled(spec, old)));
}

/// Validates the template at `path`.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, template: &Value) {
    let spec = field(template, "spec");
    let meta = field(template, "metadata");
    let annotations = field(meta, "annotations");
    metadata::check_labels(field(meta, "labels"), &path.child("labels"), errors);
    metadata::check_annotations(annotations, &path.child("annotations"), errors);
    pod::check_annotations(errors, &path.child("annotations"), annotations, spec);
    pod::check_spec(errors, &path.child("spec"), spec, None, &pod::Options::default());
    pod::check_profiles_match_annotations(errors, &path.child("spec"), template);
    if !list(spec, "ephemeralContainers").is_empty() {
        let path = path.child("spec").child("ephemeralContainers");
        errors.push(FieldError::forbidden(&path, "ephemeral containers not allowed in pod template"));
    }
}

/// Pods of a long-running workload must have `restartPolicy: Always` and no `activeDeadlineSeconds`.
pub(crate) fn check_long_running(errors: &mut ErrorList, path: &Path, template: &Value, kind: &str) {
    let path = path.child("spec");
    let spec = field(template, "spec");
    let policy = text(spec, "restartPolicy");
    if policy != "Always" {
        errors.push(FieldError::not_supported(&path.child("restartPolicy"), policy, &["Always"]));
    }
    if has(spec, "activeDeadlineSeconds") {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.push(FieldError::forbidden(&path.child("activeDeadlineSeconds"), detail));
    }
}
