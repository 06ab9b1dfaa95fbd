//! Defaulting and validation for PersistentVolume.

mod golang;
mod source;

pub(crate) use golang::{NODE_SELECTOR, SPEC};

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta,
    quantity::Quantity,
};
use serde_json::{Value, json};

use super::{
    claim_spec::{self, ACCESS_MODES},
    pod::{affinity::check_node_selector, defaults::plugin_defaults},
};
use crate::{
    checks, diff,
    json::{default, default_string, entries, field, has, list, map, remove_field, text, with_field},
    kind::Kind,
    metadata,
};

const EXPAND_SECRET: &str = "controllerExpandSecretRef";
const RECLAIM_POLICIES: &[&str] = &["Delete", "Recycle", "Retain"];
/// Removed volume plugins, as (field, path in the warning, warning text).
const REMOVED_PLUGINS: &[(&str, &str, &str)] = &[
    ("cephfs", "spec.cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("photonPersistentDisk", "spec.photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("scaleIO", "spec.scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("storageos", "spec.storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "spec.glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("rbd", "spec.rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

pub(crate) struct PersistentVolume;

impl Kind for PersistentVolume {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"phase": "Pending"})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            default_string(spec, "persistentVolumeReclaimPolicy", "Retain");
            default(spec, "volumeMode", "Filesystem");
            plugin_defaults(spec);
        });
        with_field(object, "status", |status| default_string(status, "phase", "Pending"));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check_spec(field(object, "spec"), Some(meta::name(object)), &Path::new("spec"), errors);
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            metadata::validate_change(new, old, errors);
        } else {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            return;
        }

        let path = Path::new("spec");
        let spec = field(new, "spec");
        let old_spec = field(old, "spec");
        // kube-apiserver validates the spec twice on update, so each error appears twice.
        check_spec(spec, Some(meta::name(new)), &path, errors);
        metadata::validate(&|name| self.check_name(name), new, errors);
        check_spec(spec, Some(meta::name(new)), &path, errors);
        let mut compared = spec.clone();
        if has(old_spec, "csi") && !has(field(old_spec, "csi"), EXPAND_SECRET) {
            // The expand secret may be added after creation.
            with_field(&mut compared, "csi", |csi| remove_field(csi, EXPAND_SECRET));
        }

        let new_source = golang::SOURCE.render(&compared);
        let old_source = golang::SOURCE.render(old_spec);
        if new_source != old_source {
            let changes = diff::diff_json(&old_source, &new_source);
            let detail = format!("spec.persistentvolumesource is immutable after creation\n{changes}");
            errors.push(FieldError::forbidden(&path.child("persistentvolumesource"), detail));
        }

        checks::immutable(errors, &Path::new("volumeMode"), spec, old_spec, "volumeMode");
        if has(old_spec, "nodeAffinity") && field(spec, "nodeAffinity") != field(old_spec, "nodeAffinity") {
            let rendered = NODE_SELECTOR.render_pointer(field(field(spec, "nodeAffinity"), "required"));
            let rendered =
                if has(spec, "nodeAffinity") { format!("{{\"Required\":{rendered}}}") } else { "null".into() };
            errors.push(checks::rendered_error(
                ErrorKind::Invalid,
                &Path::new("nodeAffinity"),
                &rendered,
                checks::IMMUTABLE,
            ));
        }

        if has(old_spec, "volumeAttributesClassName") && !has(spec, "volumeAttributesClassName") {
            let detail = "update from non-nil value to nil is forbidden";
            errors.push(FieldError::forbidden(&path.child("volumeAttributesClassName"), detail));
        }
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
        const OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

        for (name, since, field) in [(CLASS, "v1.8", "storageClassName"), (OPTIONS, "v1.31", "mountOptions")] {
            if meta::annotation(object, name).is_some() {
                warnings.push(format!(
                    "metadata.annotations[{name}]: deprecated since {since}; use {field:?} attribute instead"
                ));
            }
        }

        let spec = field(object, "spec");
        if text(spec, "persistentVolumeReclaimPolicy") == "Recycle" {
            warnings.push(
                "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use \
                 dynamic provisioning."
                    .into(),
            );
        }

        for (name, warning_path, since) in REMOVED_PLUGINS {
            if has(spec, name) {
                warnings.push(format!("{warning_path}: {since}"));
            }
        }
    }
}

/// Validates a PersistentVolume spec. `name` is `None` for an inline spec.
pub(crate) fn check_spec(spec: &Value, name: Option<&str>, path: &Path, errors: &mut ErrorList) {
    const INLINE: &str = "may not be specified in the context of inline volumes";
    let inline = name.is_none();
    if inline {
        if has(spec, "claimRef") {
            errors.push(FieldError::forbidden(&path.child("claimRef"), INLINE));
        }
        if entries(spec, "capacity").next().is_some() {
            errors.push(FieldError::forbidden(&path.child("capacity"), INLINE));
        }
        if !has(spec, "csi") {
            let detail = "has to be specified in the context of inline volumes";
            errors.push(FieldError::required(&path.child("csi"), detail));
        }
    }

    check_access_modes(list(spec, "accessModes"), &path.child("accessModes"), errors);
    if !inline {
        check_capacity(spec, &path.child("capacity"), errors);
    }

    check_reclaim_policy(spec, inline, &path.child("persistentVolumeReclaimPolicy"), errors);
    if inline && has(spec, "nodeAffinity") {
        errors.push(FieldError::forbidden(&path.child("nodeAffinity"), INLINE));
    } else if has(spec, "nodeAffinity") {
        let field_path = path.child("nodeAffinity").child("required");
        let affinity = field(spec, "nodeAffinity");
        if has(affinity, "required") {
            check_node_selector(errors, &field_path, field(affinity, "required"));
        } else {
            errors.push(FieldError::required(&field_path, "must specify required node constraints"));
        }
    }

    source::check(spec, name.unwrap_or_default(), path, errors);
    let is_root = field(spec, "hostPath").get("path").and_then(Value::as_str).is_some_and(|host_path| {
        !host_path.is_empty() && host_path.starts_with('/') && host_path.split('/').all(|part| matches!(part, "" | "."))
    });
    if is_root && text(spec, "persistentVolumeReclaimPolicy") == "Recycle" {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden(&path.child("persistentVolumeReclaimPolicy"), detail));
    }

    let field_path = path.child("storageClassName");
    let class = text(spec, "storageClassName");
    if !class.is_empty() {
        if inline {
            errors.push(FieldError::forbidden(&field_path, INLINE));
        } else {
            checks::dns_subdomain(errors, &field_path, class);
        }
    }

    if has(spec, "volumeMode") {
        let field_path = path.child("volumeMode");
        let mode = text(spec, "volumeMode");
        if !inline {
            checks::one_of(errors, &field_path, mode, &["Block", "Filesystem"]);
        } else if mode != "Filesystem" {
            let detail = "may not specify volumeMode other than Filesystem in the context of inline volumes";
            errors.push(FieldError::forbidden(&field_path, detail));
        }
    }

    if has(spec, "volumeAttributesClassName") {
        check_attributes_class(spec, path, errors);
    }
}

fn check_attributes_class(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("volumeAttributesClassName");
    let name = text(spec, "volumeAttributesClassName");
    if name.is_empty() {
        errors.push(FieldError::required(&field_path, "an empty string is disallowed"));
    } else {
        checks::dns_subdomain(errors, &field_path, name);
    }
    if !has(spec, "csi") {
        let detail = "has to be specified when using volumeAttributesClassName";
        errors.push(FieldError::required(&path.child("csi"), detail));
    }
}

fn check_access_modes(modes: &[Value], path: &Path, errors: &mut ErrorList) {
    if modes.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    for mode in modes {
        checks::one_of(errors, path, mode.as_str().unwrap_or_default(), ACCESS_MODES);
    }
    claim_spec::check_read_write_once_pod(errors, path, modes);
}

fn check_capacity(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let capacity = map(spec, "capacity").filter(|capacity| !capacity.is_empty());
    if capacity.is_none() {
        errors.push(FieldError::required(path, ""));
    }
    if capacity.is_none_or(|capacity| capacity.len() > 1 || !capacity.contains_key("storage")) {
        errors.push(FieldError::not_supported(path, field(spec, "capacity").clone(), &["storage"]));
    }

    for (name, quantity) in entries(spec, "capacity") {
        let Ok(quantity) = Quantity::from_json(quantity) else { continue };
        let path = path.key(name);
        if quantity.value() < 0 {
            errors.push(FieldError::invalid(&path, quantity.value(), "must be a valid resource quantity"));
        }
        if quantity.sign() <= 0 {
            errors.push(FieldError::invalid(&path, quantity.to_string(), "must be greater than zero"));
        }
    }
}

fn check_reclaim_policy(spec: &Value, inline: bool, path: &Path, errors: &mut ErrorList) {
    let policy = text(spec, "persistentVolumeReclaimPolicy");
    if policy.is_empty() {
        return;
    }
    if !inline {
        checks::one_of(errors, path, policy, RECLAIM_POLICIES);
    } else if policy != "Retain" {
        errors.push(FieldError::forbidden(path, "may only be Retain in the context of inline volumes"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(change: impl Fn(&mut Value)) -> Value {
        let mut spec =
            json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}});
        change(&mut spec);
        let mut object = json!({"metadata": {"name": "v", "resourceVersion": "1"}, "spec": spec});
        crate::set_defaults("", "v1", "PersistentVolume", &mut object);
        object
    }

    fn errors_for(change: impl Fn(&mut Value)) -> Vec<String> {
        let errors = crate::validate_create("", "PersistentVolume", &volume(change));
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn volume_requires_one_source_and_positive_capacity() {
        assert!(errors_for(|_| {}).is_empty());
        assert_eq!(errors_for(|spec| spec["nfs"] = json!({})), ["spec.nfs: Forbidden"]);
        assert_eq!(errors_for(|spec| spec["hostPath"] = Value::Null), ["spec: Required value"]);
        assert_eq!(
            errors_for(|spec| spec["capacity"] = json!({"storage": "0"})),
            ["spec.capacity[storage]: Invalid value"]
        );
        assert_eq!(
            errors_for(|spec| spec["hostPath"] = json!({"path": "/a/.."})),
            ["spec.hostPath.path: Invalid value"]
        );

        let local = |spec: &mut Value| {
            spec["hostPath"] = Value::Null;
            spec["local"] = json!({"path": "/a"});
        };
        assert_eq!(errors_for(local), ["spec.nodeAffinity: Required value"]);

        let csi = |spec: &mut Value| {
            spec["hostPath"] = Value::Null;
            spec["csi"] = json!({"driver": "a", "nodePublishSecretRef": {"name": "s"}});
        };
        assert_eq!(errors_for(csi).len(), 2);
    }

    #[test]
    fn volume_source_is_immutable() {
        let old = volume(|_| {});
        let new = volume(|spec| spec["hostPath"] = json!({"path": "/b"}));
        let errors = crate::validate_update("", "PersistentVolume", None, &new, &old).to_string();
        assert!(errors.contains("-  \"Path\": \"/a\",\n+  \"Path\": \"/b\","), "{errors}");
    }

    #[test]
    fn expand_secret_can_be_added_but_not_changed() {
        let csi = |extra: Value| {
            volume(|spec| {
                let mut csi = json!({"driver": "a.example", "volumeHandle": "h"});
                csi.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
                spec["hostPath"] = Value::Null;
                spec["csi"] = csi;
            })
        };
        let secret = |name: &str| csi(json!({"controllerExpandSecretRef": {"name": name, "namespace": "n"}}));
        let check = |new: &Value, old: &Value| crate::validate_update("", "PersistentVolume", None, new, old).len();
        assert_eq!(check(&secret("a"), &csi(json!({}))), 0);
        assert_eq!(check(&secret("b"), &secret("a")), 1);
    }
}
