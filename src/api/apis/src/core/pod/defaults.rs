//! Defaulting of Pods and Pod templates.

use apimachinery::{pod_resources::container_totals, quantity::Quantity};
use serde_json::{Map, Value, json};

use super::{CONTAINERS, resources::is_huge_page};
use crate::json::{
    default, default_int, default_string, entries, field, flag, for_each_item, has, map, non_null, object_at, set,
    text, with_field,
};

/// Defaults the spec of a Pod or a Pod template.
pub(crate) fn spec_defaults(spec: &mut Value) {
    sync_service_account(spec);
    default_string(spec, "dnsPolicy", "ClusterFirst");
    default_string(spec, "restartPolicy", "Always");

    default(spec, "securityContext", json!({}));
    default(spec, "terminationGracePeriodSeconds", 30);
    default_string(spec, "schedulerName", "default-scheduler");
    for name in CONTAINERS {
        for_each_item(spec, name, container_defaults);
    }

    for_each_item(spec, "volumes", volume_defaults);
    with_field(spec, "overhead", round_quantities);
    with_field(spec, "resources", resources_defaults);
}

/// Syncs the deprecated `serviceAccount` with `serviceAccountName`, which takes precedence.
fn sync_service_account(spec: &mut Value) {
    let name = text(spec, "serviceAccountName");
    let old = text(spec, "serviceAccount");
    let name = if name.is_empty() { old } else { name }.to_owned();
    if !name.is_empty() {
        set(spec, "serviceAccount", name.as_str());
        set(spec, "serviceAccountName", name);
    }
}

/// Applies the defaults that Pods get and templates do not: missing requests default to the limits, and with
/// `hostNetwork` each `hostPort` to its `containerPort`.
pub(crate) fn pod_defaults(spec: &mut Value) {
    for name in ["containers", "initContainers"] {
        for_each_item(spec, name, |container| with_field(container, "resources", requests_from_limits));
    }
    default_pod_requests(spec);

    if flag(spec, "hostNetwork") {
        for name in ["containers", "initContainers"] {
            for_each_item(spec, name, default_host_ports);
        }
    }
}

/// Defaults a Pod's status.
pub(crate) fn status_defaults(status: &mut Value) {
    for name in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for_each_item(status, name, |container| with_field(container, "allocatedResources", round_quantities));
    }
}

fn requests_from_limits(resources: &mut Value) {
    let Some(limits) = map(resources, "limits").cloned() else { return };
    if let Some(requests) = object_at(resources, "requests") {
        for (name, value) in limits {
            default(requests, &name, value);
        }
    }
}

/// Defaults Pod-level requests to the sum of the container requests, or else to the Pod-level limits.
fn default_pod_requests(spec: &mut Value) {
    let Some(resources) = non_null(spec, "resources") else { return };
    if !has(resources, "limits") && !has(resources, "requests") {
        return;
    }

    let supported = |name: &str| matches!(name, "cpu" | "memory") || is_huge_page(name);
    let sums = container_totals(spec, "requests").into_iter().filter(|(name, _)| supported(name));
    let mut requests: Map<String, Value> = sums.map(|(name, sum)| (name, sum.canonical().into())).collect();
    for (name, limit) in entries(resources, "limits").filter(|(name, _)| supported(name)) {
        if !requests.contains_key(name) {
            requests.insert(name.clone(), limit.clone());
        }
    }

    with_field(spec, "resources", |resources| {
        if let Some(pod_level_requests) = object_at(resources, "requests") {
            for (name, value) in requests {
                default(pod_level_requests, &name, value);
            }
        }
    });
}

fn default_host_ports(container: &mut Value) {
    for_each_item(container, "ports", |port| {
        let number = field(port, "containerPort").as_i64().unwrap_or_default();
        if number != 0 {
            default_int(port, "hostPort", number);
        }
    });
}

fn container_defaults(container: &mut Value) {
    let policy = pull_policy(text(container, "image"));
    default_string(container, "imagePullPolicy", policy);
    default_string(container, "terminationMessagePath", "/dev/termination-log");
    default_string(container, "terminationMessagePolicy", "File");
    default(container, "resources", json!({}));
    with_field(container, "resources", resources_defaults);
    for_each_item(container, "ports", |port| default_string(port, "protocol", "TCP"));
    for name in super::probe::PROBES {
        with_field(container, name, probe_defaults);
    }

    with_field(container, "lifecycle", |lifecycle| {
        for name in ["postStart", "preStop"] {
            with_field(lifecycle, name, |handler| with_field(handler, "httpGet", http_defaults));
        }
    });

    for_each_item(container, "env", |variable| {
        with_field(variable, "valueFrom", |source| {
            with_field(source, "fieldRef", field_defaults);
            with_field(source, "fileKeyRef", |file| default(file, "optional", false));
        });
    });
}

/// Returns the default pull policy: `Always` if the tag is `latest`, explicitly or implicitly.
fn pull_policy(image: &str) -> &'static str {
    let (name, digest) = image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)));
    let last = name.rsplit('/').next().unwrap_or_default();
    let tag = last.split_once(':').map(|(_, tag)| tag);
    let latest = match tag {
        Some(tag) => tag == "latest",
        None => digest.is_none() && is_image_name(name),
    };
    if latest { "Always" } else { "IfNotPresent" }
}

/// Whether an image name parses. An invalid name does not get the implicit `latest` tag.
fn is_image_name(name: &str) -> bool {
    let mut parts = name.split('/');
    let first = parts.next().unwrap_or_default();
    let rest: Vec<_> = parts.collect();
    let is_host = !rest.is_empty() && (first.contains(['.', ':']) || first == "localhost");

    let component = |part: &str| {
        let alphanumeric = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
        let bytes = part.as_bytes();
        bytes.first().copied().is_some_and(alphanumeric)
            && bytes.last().copied().is_some_and(alphanumeric)
            && bytes.iter().all(|c| alphanumeric(*c) || matches!(c, b'.' | b'_' | b'-'))
    };
    let host =
        |part: &str| part.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'-' | b':' | b'[' | b']'));
    (if is_host { host(first) } else { component(first) }) && rest.iter().all(|part| component(part))
}

fn probe_defaults(probe: &mut Value) {
    let numbers = [("timeoutSeconds", 1), ("periodSeconds", 10), ("successThreshold", 1), ("failureThreshold", 3)];
    for (name, value) in numbers {
        default_int(probe, name, value);
    }
    with_field(probe, "httpGet", http_defaults);
    with_field(probe, "grpc", |grpc| default(grpc, "service", ""));
}

fn http_defaults(get: &mut Value) {
    default_string(get, "path", "/");
    default_string(get, "scheme", "HTTP");
}

fn field_defaults(reference: &mut Value) {
    default_string(reference, "apiVersion", "v1");
}

fn resources_defaults(resources: &mut Value) {
    for name in ["limits", "requests"] {
        with_field(resources, name, round_quantities);
    }
}

/// Rounds each quantity of a `ResourceList` up to milli precision.
pub(crate) fn round_quantities(quantities: &mut Value) {
    for value in quantities.as_object_mut().into_iter().flat_map(|map| map.values_mut()) {
        if let Ok(mut quantity) = Quantity::from_json(value)
            && !quantity.round_up(-3)
        {
            *value = quantity.canonical().into();
        }
    }
}

fn volume_defaults(volume: &mut Value) {
    for source in ["configMap", "secret", "projected", "downwardAPI"] {
        with_field(volume, source, |source| default(source, "defaultMode", 0o644));
    }

    with_field(volume, "downwardAPI", |source| {
        for_each_item(source, "items", |file| with_field(file, "fieldRef", field_defaults))
    });

    with_field(volume, "projected", |projected| {
        for_each_item(projected, "sources", |source| {
            with_field(source, "serviceAccountToken", |token| default(token, "expirationSeconds", 3600));
            with_field(source, "podCertificate", |certificate| default(certificate, "maxExpirationSeconds", 86400));
            with_field(source, "downwardAPI", |downward| {
                for_each_item(downward, "items", |file| with_field(file, "fieldRef", field_defaults));
            });
        });
    });

    plugin_defaults(volume);
    with_field(volume, "image", |image| {
        let policy = pull_policy(text(image, "reference"));
        default_string(image, "pullPolicy", policy);
    });

    with_field(volume, "ephemeral", |ephemeral| {
        with_field(ephemeral, "volumeClaimTemplate", |template| with_field(template, "spec", claim_defaults));
    });
    let empty =
        volume.as_object().is_some_and(|fields| fields.iter().all(|(name, value)| name == "name" || value.is_null()));
    if empty {
        default(volume, "emptyDir", json!({}));
    }
}

/// Defaults the spec of a PVC template.
pub(crate) fn claim_defaults(spec: &mut Value) {
    default(spec, "volumeMode", "Filesystem");
    with_field(spec, "resources", resources_defaults);
}

/// Defaults the in-tree plugin sources of a volume or a PersistentVolume spec, including one inlined in a
/// VolumeAttachment.
pub(crate) fn plugin_defaults(volume: &mut Value) {
    with_field(volume, "hostPath", |path| default(path, "type", ""));
    with_field(volume, "iscsi", |iscsi| default_string(iscsi, "iscsiInterface", "default"));
    with_field(volume, "rbd", |rbd| {
        for (name, value) in [("pool", "rbd"), ("user", "admin"), ("keyring", "/etc/ceph/keyring")] {
            default_string(rbd, name, value);
        }
    });

    with_field(volume, "azureDisk", |disk| {
        default(disk, "cachingMode", "ReadWrite");
        default(disk, "kind", "Shared");
        default(disk, "fsType", "ext4");
        default(disk, "readOnly", false);
    });
    with_field(volume, "scaleIO", |scale| {
        default_string(scale, "storageMode", "ThinProvisioned");
        default_string(scale, "fsType", "xfs");
    });
}
