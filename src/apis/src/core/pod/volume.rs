//! Validation of Pod volumes and the built-in sources. [`super::volume_plugin`] covers third-party storage.

use std::collections::{HashMap, HashSet};

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use super::{
    container::PULL_POLICIES, env, resources::parse_quantity, spec::Options, volume_plugin, volume_projection,
};
use crate::{
    checks,
    json::{field, has, int, list, non_null, text},
    metadata,
};

/// A Pod's valid volumes, by name.
pub(crate) type Volumes<'a> = HashMap<&'a str, &'a Value>;

/// Error detail for an invalid file mode.
const MODE_DETAIL: &str = "must be a number between 0 and 0777 (octal), both inclusive";

/// The volume sources in validation order, as (field, name in error paths, check).
const SOURCES: &[(&str, &str, Check)] = &[
    ("emptyDir", "emptyDir", check_empty_dir),
    ("hostPath", "hostPath", check_host_path),
    ("gitRepo", "gitRepo", volume_plugin::check_git),
    ("gcePersistentDisk", "persistentDisk", volume_plugin::check_gce),
    ("awsElasticBlockStore", "awsElasticBlockStore", volume_plugin::check_aws),
    ("secret", "secret", check_secret),
    ("nfs", "nfs", volume_plugin::check_nfs),
    ("iscsi", "iscsi", volume_plugin::check_iscsi),
    ("glusterfs", "glusterfs", volume_plugin::check_glusterfs),
    ("flocker", "flocker", volume_plugin::check_flocker),
    ("persistentVolumeClaim", "persistentVolumeClaim", check_claim),
    ("rbd", "rbd", volume_plugin::check_rbd),
    ("cinder", "cinder", volume_plugin::check_cinder),
    ("cephfs", "cephfs", volume_plugin::check_cephfs),
    ("quobyte", "quobyte", volume_plugin::check_quobyte),
    ("downwardAPI", "downwardAPI", check_downward),
    ("fc", "fc", volume_plugin::check_fc),
    ("flexVolume", "flexVolume", volume_plugin::check_flex),
    ("configMap", "configMap", check_config_map),
    ("azureFile", "azureFile", volume_plugin::check_azure_file),
    ("vsphereVolume", "vsphereVolume", volume_plugin::check_vsphere),
    ("photonPersistentDisk", "photonPersistentDisk", volume_plugin::check_photon),
    ("portworxVolume", "portworxVolume", volume_plugin::check_portworx),
    ("azureDisk", "azureDisk", volume_plugin::check_azure_disk),
    ("storageos", "storageos", volume_plugin::check_storageos),
    ("projected", "projected", volume_projection::check),
    ("scaleIO", "scaleIO", volume_plugin::check_scale_io),
    ("csi", "csi", volume_plugin::check_csi),
    ("ephemeral", "ephemeral", check_ephemeral),
    ("image", "image", check_image),
];

type Check = fn(&mut ErrorList, &Path, &Value, &Options);

/// Validates a Pod's volumes and returns the valid ones. `pod` is the Pod's name, or empty for a template.
pub(crate) fn check<'a>(
    errors: &mut ErrorList,
    path: &Path,
    volumes: &'a [Value],
    pod: &str,
    options: &Options,
) -> Volumes<'a> {
    let mut valid = Volumes::new();
    let ephemeral_claims: HashSet<_> = volumes
        .iter()
        .filter(|volume| !pod.is_empty() && has(volume, "ephemeral"))
        .map(|volume| format!("{pod}-{}", text(volume, "name")))
        .collect();

    for (index, volume) in volumes.iter().enumerate() {
        let path = path.index(index);
        let name = text(volume, "name");
        let before = errors.len();
        check_source(errors, &path, volume, pod, options);
        if checks::required(errors, &path.child("name"), name) {
            checks::dns_label(errors, &path.child("name"), name);
        }
        if valid.contains_key(name) {
            errors.push(FieldError::duplicate(&path.child("name"), name));
        }
        if errors.len() == before {
            valid.insert(name, volume);
        }

        let claim = text(field(volume, "persistentVolumeClaim"), "claimName");
        if has(volume, "persistentVolumeClaim") && ephemeral_claims.contains(claim) {
            let detail = "must not reference a PVC that gets created for an ephemeral volume";
            let path = path.child("persistentVolumeClaim").child("claimName");
            errors.push(FieldError::invalid(&path, claim, detail));
        }
    }

    valid
}

fn check_source(errors: &mut ErrorList, path: &Path, volume: &Value, pod: &str, options: &Options) {
    let mut count = 0;
    for (name, error_name, check) in SOURCES {
        let Some(source) = non_null(volume, name) else { continue };
        count += 1;
        if count > 1 {
            let path = path.child(duplicate_source_name(name));
            errors.push(FieldError::forbidden(&path, "may not specify more than 1 volume type"));
        } else {
            check(errors, &path.child(error_name), source, options);
        }
    }

    if count == 0 {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }

    let name = text(volume, "name");
    let iscsi = field(volume, "iscsi");
    if has(iscsi, "initiatorName") && is_iscsi_name_too_long(name, iscsi) {
        errors.push(FieldError::invalid(&path.child("name"), name, ISCSI_NAME_TOO_LONG));
    }

    if count == 1 && has(volume, "ephemeral") && !pod.is_empty() && !name.is_empty() {
        let claim = format!("{pod}-{name}");
        let quoted = apimachinery::gotext::quote(&claim);
        let problems = apimachinery::names::is_dns1123_subdomain(&claim).into_iter();
        let problems = problems.map(|detail| format!("PVC name {quoted}: {detail}")).collect();
        checks::invalid(errors, &path.child("name"), name, problems);
    }
}

/// Returns a source's name in the "more than 1 volume type" error.
pub(crate) fn duplicate_source_name(name: &str) -> &str {
    match name {
        "cephfs" => "cephFS",
        // The typo is kube-apiserver's.
        "downwardAPI" => "downwarAPI",
        other => other,
    }
}

/// Error detail for [`is_iscsi_name_too_long`].
pub(crate) const ISCSI_NAME_TOO_LONG: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

/// Whether `VOLUME:PORTAL` exceeds 64 characters.
pub(crate) fn is_iscsi_name_too_long(volume: &str, iscsi: &Value) -> bool {
    volume.len() + 1 + text(iscsi, "targetPortal").len() > 64
}

fn check_empty_dir(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    if non_null(source, "sizeLimit").and_then(parse_quantity).is_some_and(|limit| limit.sign() < 0) {
        let detail = "SizeLimit field must be a valid resource quantity";
        errors.push(FieldError::forbidden(&path.child("sizeLimit"), detail));
    }
}

fn check_host_path(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    const TYPES: &[&str] =
        &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    let file_path = text(source, "path");
    if !checks::required(errors, &path.child("path"), file_path) {
        return;
    }
    check_no_backsteps(errors, &path.child("path"), file_path);
    checks::one_of(errors, &path.child("type"), text(source, "type"), TYPES);
}

fn check_claim(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    checks::required(errors, &path.child("claimName"), text(source, "claimName"));
}

fn check_secret(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    checks::required(errors, &path.child("secretName"), text(source, "secretName"));
    check_files(errors, path, source);
}

fn check_config_map(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    checks::required(errors, &path.child("name"), text(source, "name"));
    check_files(errors, path, source);
}

fn check_files(errors: &mut ErrorList, path: &Path, source: &Value) {
    check_mode(errors, &path.child("defaultMode"), int(source, "defaultMode"));
    for (index, item) in list(source, "items").iter().enumerate() {
        check_key_to_path(errors, &path.child("items").index(index), item);
    }
}

fn check_downward(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    check_mode(errors, &path.child("defaultMode"), int(source, "defaultMode"));
    for file in list(source, "items") {
        check_downward_file(errors, path, file);
    }
}

/// Validates a `DownwardAPIVolumeFile`.
pub(crate) fn check_downward_file(errors: &mut ErrorList, path: &Path, file: &Value) {
    let file_path = text(file, "path");
    checks::required(errors, &path.child("path"), file_path);
    check_local_path(errors, &path.child("path"), file_path);

    match (non_null(file, "fieldRef"), non_null(file, "resourceFieldRef")) {
        (Some(reference), other) => {
            env::check_field(errors, &path.child("fieldRef"), reference, env::VOLUME_FIELDS);
            if other.is_some() {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(FieldError::invalid(path, "resource", detail));
            }
        }
        (None, Some(reference)) => env::check_resource(errors, &path.child("resourceFieldRef"), reference, true),
        (None, None) => errors.push(FieldError::required(path, "one of fieldRef and resourceFieldRef is required")),
    }

    check_mode(errors, &path.child("mode"), int(file, "mode"));
}

/// Validates a `KeyToPath` item.
pub(crate) fn check_key_to_path(errors: &mut ErrorList, path: &Path, item: &Value) {
    checks::required(errors, &path.child("key"), text(item, "key"));
    let file_path = text(item, "path");
    checks::required(errors, &path.child("path"), file_path);
    check_local_path(errors, &path.child("path"), file_path);
    check_mode(errors, &path.child("mode"), int(item, "mode"));
}

/// Validates file permission bits.
pub(crate) fn check_mode(errors: &mut ErrorList, path: &Path, mode: Option<i64>) {
    if let Some(mode) = mode.filter(|mode| !(0..=0o777).contains(mode)) {
        errors.push(FieldError::invalid(path, mode, MODE_DETAIL));
    }
}

fn check_image(errors: &mut ErrorList, path: &Path, source: &Value, options: &Options) {
    let reference = text(source, "reference");
    if options.pod {
        checks::required(errors, &path.child("reference"), reference);
    }
    checks::required_one_of(errors, &path.child("pullPolicy"), text(source, "pullPolicy"), PULL_POLICIES);
}

/// Metadata fields forbidden in a PVC template, in Go order, as (field, name in error paths).
const FORBIDDEN_TEMPLATE_METADATA: &[(&str, &str)] = &[
    ("name", "name"),
    ("generateName", "generateName"),
    ("namespace", "namespace"),
    ("selfLink", "selfLink"),
    ("uid", "uID"),
    ("resourceVersion", "resourceVersion"),
    ("generation", "generation"),
    ("creationTimestamp", "creationTimestamp"),
    ("deletionTimestamp", "deletionTimestamp"),
    ("deletionGracePeriodSeconds", "deletionGracePeriodSeconds"),
    ("ownerReferences", "ownerReferences"),
    ("finalizers", "finalizers"),
    ("managedFields", "managedFields"),
];

fn check_ephemeral(errors: &mut ErrorList, path: &Path, source: &Value, _: &Options) {
    let path = path.child("volumeClaimTemplate");
    let Some(template) = non_null(source, "volumeClaimTemplate") else {
        errors.push(FieldError::required(&path, ""));
        return;
    };
    let meta = field(template, "metadata");
    let meta_path = path.child("metadata");
    metadata::check_annotations(field(meta, "annotations"), &meta_path.child("annotations"), errors);
    metadata::check_labels(field(meta, "labels"), &meta_path.child("labels"), errors);

    for (name, error_name) in FORBIDDEN_TEMPLATE_METADATA {
        let is_zero = |value: &Value| value == "" || *name == "generation" && value == 0;
        if non_null(meta, name).is_some_and(|value| !is_zero(value)) {
            errors.push(FieldError::forbidden(&meta_path.child(error_name), "cannot be set"));
        }
    }

    crate::core::claim_spec::check(errors, &path.child("spec"), field(template, "spec"));
}

/// Requires a relative path without `..` segments.
pub(crate) fn check_descending_path(errors: &mut ErrorList, path: &Path, file_path: &str) {
    if file_path.starts_with('/') {
        errors.push(FieldError::invalid(path, file_path, "must be a relative path"));
    }
    check_no_backsteps(errors, path, file_path);
}

/// Like [`check_descending_path`], and also rejects the `..` prefix that the kubelet reserves inside volumes.
pub(crate) fn check_local_path(errors: &mut ErrorList, path: &Path, file_path: &str) {
    check_descending_path(errors, path, file_path);
    if file_path.starts_with("..") && !file_path.starts_with("../") {
        errors.push(FieldError::invalid(path, file_path, "must not start with '..'"));
    }
}

/// Rejects `..` segments.
pub(crate) fn check_no_backsteps(errors: &mut ErrorList, path: &Path, file_path: &str) {
    if has_backsteps(file_path) {
        errors.push(FieldError::invalid(path, file_path, "must not contain '..'"));
    }
}

/// Whether a path has a `..` segment.
pub(crate) fn has_backsteps(file_path: &str) -> bool {
    file_path.split('/').any(|part| part == "..")
}
