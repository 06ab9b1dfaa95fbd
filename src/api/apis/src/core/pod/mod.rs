//! Defaulting and validation for Pod, with one module per part of the spec. Pod templates share most of it.

pub(crate) mod affinity;
mod annotations;
mod container;
mod container_list;
pub(crate) mod defaults;
mod dns;
mod env;
mod features;
pub(crate) mod golang;
mod platform;
mod ports;
mod probe;
pub(crate) mod references;
pub(crate) mod resources;
mod restart_rules;
pub(crate) mod scheduling;
mod security;
mod spec;
mod status;
mod update;
mod update_subresource;
pub(crate) mod volume;
mod volume_mount;
pub(crate) mod volume_plugin;
mod volume_projection;
mod warnings;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    pod_resources::qos_class,
};
use serde_json::{Value, json};

pub(crate) use self::{
    annotations::{check as check_annotations, check_profiles_match_annotations},
    defaults::spec_defaults,
    features::drop_disabled,
    spec::{Options, check_spec},
    warnings::{claim_warnings, spec_warnings, warn_workload_name},
};
use crate::{
    json::{default, field, has, int, list, set, text, with_field},
    kind::Kind,
    metadata,
};

/// A Pod's container lists, in the order in which Kubernetes visits them.
const CONTAINERS: &[&str] = &["initContainers", "containers", "ephemeralContainers"];

/// Iterates over all containers of the spec at `path`, with their field paths.
fn each_container<'a>(path: &Path, spec: &'a Value) -> impl Iterator<Item = (Path, &'a Value)> {
    CONTAINERS.iter().flat_map(move |name| {
        let path = path.child(name);
        list(spec, name).iter().enumerate().map(move |(index, container)| (path.index(index), container))
    })
}

pub(crate) struct Pod;

impl Kind for Pod {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, object: &Value) -> Value {
        json!({"phase": "Pending", "qosClass": qos_class(field(object, "spec"))})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            defaults::pod_defaults(spec);
            spec_defaults(spec);
            default(spec, "enableServiceLinks", true);
            // A negative grace period becomes the minimum of one second. Templates keep theirs.
            if int(spec, "terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
                set(spec, "terminationGracePeriodSeconds", 1);
            }
        });
        with_field(object, "status", defaults::status_defaults);
    }

    fn migrate_annotations(&self, object: &mut Value, warnings: &mut Vec<String>) {
        annotations::migrate_app_armor(object, warnings);
    }

    fn prepare_for_create(&self, object: &mut Value) {
        with_field(object, "spec", |spec| drop_disabled(spec, None));
        scheduling::merge_match_label_keys(object);
        if !list(field(object, "spec"), "schedulingGates").is_empty() {
            let condition = scheduling::scheduling_gated_condition(object);
            with_field(object, "status", |status| set(status, "conditions", json!([condition])));
        }
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        match subresource {
            Some("ephemeralcontainers") => update_subresource::keep_all_but_ephemeral_containers(new, old),
            Some("resize") => update_subresource::keep_all_but_resources(new, old),
            Some("status") => status::prepare(new, old),
            _ => {}
        }
        with_field(new, "spec", |spec| drop_disabled(spec, Some(field(old, "spec"))));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let options = Options { pod: true };
        check(errors, object, &options);
        let spec = field(object, "spec");
        let path = Path::new("spec");
        let init_containers = list(spec, "initContainers");
        update_subresource::check_init_resize_policies(errors, &path.child("initContainers"), init_containers);
        if !list(spec, "ephemeralContainers").is_empty() {
            errors.push(FieldError::forbidden(&path.child("ephemeralContainers"), "cannot be set on create"));
        }

        if !text(spec, "nodeName").is_empty() && !list(spec, "schedulingGates").is_empty() {
            let detail = "cannot be set until all schedulingGates have been cleared";
            errors.push(FieldError::forbidden(&path.child("nodeName"), detail));
        }
        check_profiles_match_annotations(errors, &path, object);
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate_change(new, old, errors);
        if !matches!(subresource, Some("status")) {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        let options = Options { pod: true };
        match subresource {
            Some("status") => status::check_update(errors, new, old),
            Some("ephemeralcontainers") => {
                if let Some(error) = update_subresource::ephemeral_containers_unsupported(old) {
                    errors.push(error);
                    return;
                }
                check(errors, new, &options);
                update_subresource::check_ephemeral_containers(errors, new, old);
            }
            Some("resize") => {
                if let Some(error) = update_subresource::resize_unsupported(old) {
                    errors.push(error);
                    return;
                }
                check(errors, new, &options);
                update_subresource::check_resize(errors, new, old);
            }
            _ => {
                check(errors, new, &options);
                update::check(errors, new, old);
            }
        }
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        warnings::pod_warnings(object, old, warnings);
    }
}

/// Validates a Pod, except for the generic metadata checks.
fn check(errors: &mut ErrorList, object: &Value, options: &Options) {
    let metadata = field(object, "metadata");
    let spec = field(object, "spec");
    annotations::check(errors, &Path::new("metadata").child("annotations"), field(metadata, "annotations"), spec);
    let path = Path::new("spec");
    check_spec(errors, &path, spec, Some(metadata), options);

    // The remaining checks apply only to Pods. Templates predate them and are exempt.
    if text(spec, "serviceAccountName").is_empty() {
        for (index, volume) in list(spec, "volumes").iter().enumerate() {
            let path = path.child("volumes").index(index).child("projected").child("sources");
            for (index, source) in list(field(volume, "projected"), "sources").iter().enumerate() {
                if has(source, "serviceAccountToken") {
                    let detail = "must not be specified when serviceAccountName is not set";
                    let path = path.index(index).child("serviceAccountToken");
                    errors.push(FieldError::forbidden(&path, detail));
                }
            }
        }
    }

    for name in ["containers", "initContainers"] {
        container_list::check_images(errors, &path.child(name), list(spec, name));
    }
}

#[cfg(test)]
mod tests;
