//! Validation of PersistentVolume sources. Sources that Pods can also use inline share the Pod checks.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::{
    checks,
    core::pod::{
        volume::{ISCSI_NAME_TOO_LONG, duplicate_source_name, is_iscsi_name_too_long},
        volume_plugin as plugin,
    },
    json::{field, has, non_null, text},
};

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

/// Requires exactly one valid source. `volume` is the PersistentVolume's name.
pub(super) fn check(spec: &Value, volume: &str, path: &Path, errors: &mut ErrorList) {
    let mut count = 0;
    for (name, error_name) in SOURCES {
        let Some(source) = non_null(spec, name) else { continue };
        count += 1;

        // Kubernetes accepts `flexVolume` alongside another source.
        if count > 1 && *name != "flexVolume" {
            let field_path = path.child(duplicate_source_name(name));
            errors.push(FieldError::forbidden(&field_path, "may not specify more than 1 volume type"));
            continue;
        }

        check_source(name, source, volume, &path.child(error_name), errors);
        if *name == "local" && !has(spec, "nodeAffinity") {
            let field_path = path.child("nodeAffinity");
            errors.push(FieldError::required(&field_path, "Local volume requires node affinity"));
        }
    }

    if count == 0 {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }
}

/// The sources in validation order, as (field, name in error paths).
const SOURCES: &[(&str, &str)] = &[
    ("hostPath", "hostPath"),
    ("gcePersistentDisk", "persistentDisk"),
    ("awsElasticBlockStore", "awsElasticBlockStore"),
    ("glusterfs", "glusterfs"),
    ("flocker", "flocker"),
    ("nfs", "nfs"),
    ("rbd", "rbd"),
    ("quobyte", "quobyte"),
    ("cephfs", "cephfs"),
    ("iscsi", "iscsi"),
    ("cinder", "cinder"),
    ("fc", "fc"),
    ("flexVolume", "flexVolume"),
    ("azureFile", "azureFile"),
    ("vsphereVolume", "vsphereVolume"),
    ("photonPersistentDisk", "photonPersistentDisk"),
    ("portworxVolume", "portworxVolume"),
    ("azureDisk", "azureDisk"),
    ("scaleIO", "scaleIO"),
    ("local", "local"),
    ("storageos", "storageos"),
    ("csi", "csi"),
];

fn check_source(name: &str, source: &Value, volume: &str, path: &Path, errors: &mut ErrorList) {
    let options = Default::default();
    match name {
        "hostPath" => check_host_path(source, path, errors),
        "gcePersistentDisk" => plugin::check_gce(errors, path, source, &options),
        "awsElasticBlockStore" => plugin::check_aws(errors, path, source, &options),
        "glusterfs" => {
            plugin::check_glusterfs(errors, path, source, &options);
            if has(source, "endpointsNamespace") {
                let (field_path, namespace) = (path.child("endpointsNamespace"), text(source, "endpointsNamespace"));
                if namespace.is_empty() {
                    let detail = "if the endpointnamespace is set, it must be a valid namespace name";
                    errors.push(FieldError::invalid(&field_path, namespace, detail));
                } else {
                    checks::dns_label(errors, &field_path, namespace);
                }
            }
        }
        "flocker" => plugin::check_flocker(errors, path, source, &options),
        "nfs" => plugin::check_nfs(errors, path, source, &options),
        "rbd" => plugin::check_rbd(errors, path, source, &options),
        "quobyte" => plugin::check_quobyte(errors, path, source, &options),
        "cephfs" => plugin::check_cephfs(errors, path, source, &options),
        "iscsi" => check_iscsi(source, volume, path, errors),
        "cinder" => {
            checks::required(errors, &path.child("volumeID"), text(source, "volumeID"));
            if has(source, "secretRef") {
                for name in ["name", "namespace"] {
                    let field_path = path.child("secretRef").child(name);
                    checks::required(errors, &field_path, text(field(source, "secretRef"), name));
                }
            }
        }
        "fc" => plugin::check_fc(errors, path, source, &options),
        "flexVolume" => plugin::check_flex(errors, path, source, &options),
        "azureFile" => {
            plugin::check_azure_file(errors, path, source, &options);
            if has(source, "secretNamespace") {
                checks::required(errors, &path.child("secretNamespace"), text(source, "secretNamespace"));
            }
        }
        "vsphereVolume" => plugin::check_vsphere(errors, path, source, &options),
        "photonPersistentDisk" => plugin::check_photon(errors, path, source, &options),
        "portworxVolume" => plugin::check_portworx(errors, path, source, &options),
        "azureDisk" => plugin::check_azure_disk(errors, path, source, &options),
        "scaleIO" => plugin::check_scale_io(errors, path, source, &options),
        "local" => {
            let field_path = path.child("path");
            if checks::required(errors, &field_path, text(source, "path")) {
                check_backsteps(text(source, "path"), &field_path, errors);
            }
        }
        "storageos" => {
            plugin::check_storageos(errors, path, source, &options);
            if let Some(secret) = non_null(source, "secretRef") {
                checks::required(errors, &path.child("secretRef").child("namespace"), text(secret, "namespace"));
            }
        }
        _ => check_csi(source, path, errors),
    }
}

fn check_host_path(source: &Value, path: &Path, errors: &mut ErrorList) {
    let (field_path, file_path) = (path.child("path"), text(source, "path"));
    if !checks::required(errors, &field_path, file_path) {
        return;
    }
    check_backsteps(file_path, &field_path, errors);
    if has(source, "type") {
        checks::one_of(errors, &path.child("type"), text(source, "type"), HOST_PATH_TYPES);
    }
}

fn check_backsteps(file_path: &str, path: &Path, errors: &mut ErrorList) {
    if file_path.split('/').any(|part| part == "..") {
        errors.push(FieldError::invalid(path, file_path, "must not contain '..'"));
    }
}

fn check_iscsi(source: &Value, volume: &str, path: &Path, errors: &mut ErrorList) {
    const FORMAT_DETAIL: &str = "must be valid format";
    let portal = text(source, "targetPortal");
    checks::required(errors, &path.child("targetPortal"), portal);
    if has(source, "initiatorName") && is_iscsi_name_too_long(volume, source) {
        errors.push(FieldError::invalid(&path.child("targetportal"), portal, ISCSI_NAME_TOO_LONG));
    }
    plugin::check_iscsi_target(errors, path, source, FORMAT_DETAIL);
    if let Some(secret) = non_null(source, "secretRef") {
        checks::required(errors, &path.child("secretRef").child("name"), text(secret, "name"));
    }
    plugin::check_iscsi_initiator(errors, path, source, FORMAT_DETAIL);
}

fn check_csi(source: &Value, path: &Path, errors: &mut ErrorList) {
    plugin::check_driver_name(errors, &path.child("driver"), text(source, "driver"));
    checks::required(errors, &path.child("volumeHandle"), text(source, "volumeHandle"));

    // Kubernetes does not validate `nodeStageSecretRef`.
    for name in
        ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"]
    {
        let Some(secret) = non_null(source, name) else { continue };
        let path = path.child(name);
        let (field_path, value) = (path.child("name"), text(secret, "name"));
        if checks::required(errors, &field_path, value) {
            checks::dns_subdomain(errors, &field_path, value);
        }
        let (field_path, value) = (path.child("namespace"), text(secret, "namespace"));
        if checks::required(errors, &field_path, value) {
            checks::dns_label(errors, &field_path, value);
        }
    }
}
