//! Fields behind feature gates that are disabled in kube-apiserver 1.36. They are dropped from requests unless the
//! stored object already uses them.

use serde_json::{Value, json};

use crate::json::{field, for_each_item, has, list, remove_field, with_field};

const CONTAINER_LISTS: &[&str] = &["containers", "initContainers", "ephemeralContainers"];

/// Drops the disabled fields from the spec of a Pod or template. `old` is the stored spec.
pub(crate) fn drop_disabled(spec: &mut Value, old: Option<&Value>) {
    let old_has = |find: fn(&Value) -> bool| old.is_some_and(find);
    if !old_has(|old| has(old, "schedulingGroup")) {
        remove_field(spec, "schedulingGroup");
    }

    if !old_has(has_stop_signal) {
        for name in CONTAINER_LISTS {
            for_each_item(spec, name, |container| {
                if !has(field(container, "lifecycle"), "stopSignal") {
                    return;
                }
                with_field(container, "lifecycle", |lifecycle| remove_field(lifecycle, "stopSignal"));
                if field(container, "lifecycle") == &json!({}) {
                    remove_field(container, "lifecycle");
                }
            });
        }
    }

    for name in ["clusterTrustBundle", "podCertificate"] {
        if !old.is_some_and(|old| has_projection(old, name)) {
            for_each_item(spec, "volumes", |volume| {
                with_field(volume, "projected", |projected| {
                    for_each_item(projected, "sources", |source| remove_field(source, name))
                });
            });
        }
    }
}

fn has_stop_signal(spec: &Value) -> bool {
    let mut all = CONTAINER_LISTS.iter().flat_map(|name| list(spec, name));
    all.any(|container| has(field(container, "lifecycle"), "stopSignal"))
}

fn has_projection(spec: &Value, name: &str) -> bool {
    let mut all = list(spec, "volumes").iter().flat_map(|volume| list(field(volume, "projected"), "sources"));
    all.any(|source| has(source, name))
}
