//! The fields of a Pod template that no option sets, and that another tool may have added.
//!
//! A deployment replaces the template. Only placement, identity and restrictions stay, because the project file cannot express them, and
//! a deployment must not lift a restriction.

use serde_json::{Value, json};

const CONTAINER: &str = "/spec/containers/0";
/// The fields that stay, by the JSON pointer of their object.
const KEPT: [(&str, &[&str]); 2] = [
    (
        "/spec",
        &[
            "affinity",
            "automountServiceAccountToken",
            "hostUsers",
            "imagePullSecrets",
            "nodeName",
            "nodeSelector",
            "priorityClassName",
            "runtimeClassName",
            "securityContext",
            "serviceAccountName",
            "shareProcessNamespace",
            "tolerations",
            "topologySpreadConstraints",
        ],
    ),
    (CONTAINER, &["securityContext"]),
];
/// The fields that follow from options, whose removals have their own descriptions.
const DERIVED: [(&str, &[&str]); 4] = [
    ("/spec", &["containers", "dnsPolicy", "enableServiceLinks", "hostNetwork", "restartPolicy", "volumes"]),
    (
        CONTAINER,
        &["args", "env", "envFrom", "image", "imagePullPolicy", "ports", "resources", "startupProbe", "volumeMounts"],
    ),
    ("/spec/containers/0/resources", &["limits"]),
    ("/spec/containers/0/resources/limits", &["cpu", "memory"]),
];

/// Whether a field of the Pod's spec stays.
pub fn is_kept_in_spec(field: &str) -> bool {
    KEPT[0].1.contains(&field)
}

/// Copies the fields that stay from `old` to `new`, and returns their names. Labels stay, because NetworkPolicies select by them.
pub fn carry_over(old: &Value, new: &mut Value) -> Vec<String> {
    let mut names = Vec::new();
    for (pointer, kept) in KEPT {
        let Some(object) = new.pointer_mut(pointer).and_then(Value::as_object_mut) else { continue };
        for (key, value) in fields(old, pointer) {
            if kept.contains(&key.as_str()) && *value != json!({}) {
                merge(object.entry(key).or_insert(Value::Null), value);
                names.push(key.clone());
            }
        }
    }

    for (key, value) in fields(old, "/metadata/labels").filter(|(key, _)| !key.starts_with("coracle.dev/")) {
        new["metadata"]["labels"][key] = value.clone();
        names.push(format!("the label {key}"));
    }
    names
}

/// Sets the fields of `overrides` in `value`. Objects are merged, and anything else is replaced.
pub fn merge(value: &mut Value, overrides: &Value) {
    match (value, overrides) {
        (Value::Object(fields), Value::Object(overrides)) => {
            for (key, field) in overrides {
                merge(fields.entry(key).or_insert(Value::Null), field);
            }
        }
        (value, _) => value.clone_from(overrides),
    }
}

/// Names the other additions to `old` that `new` lacks or resets. Both must have the API server's defaults.
pub fn removed(old: &Value, new: &Value, app: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (pointer, derived) in DERIVED {
        let is_kept = |key: &str| KEPT.iter().any(|(object, kept)| *object == pointer && kept.contains(&key));
        for (key, value) in fields(old, pointer).filter(|(key, _)| !derived.contains(&key.as_str()) && !is_kept(key)) {
            if new.pointer(pointer).and_then(|object| object.get(key)) != Some(value) {
                names.push(format!("the field {key}"));
            }
        }
    }

    let remaining = list_entries(new, app);
    names.extend(list_entries(old, app).into_iter().filter(|name| !remaining.contains(name)));
    names
}

/// Names the containers, volumes and sources of variables that no option adds.
fn list_entries(template: &Value, app: &str) -> Vec<String> {
    let names = |list: &str, name: &'static str| {
        let items = template.pointer(list).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(move |item| item.pointer(name)?.as_str())
    };
    let is_own_volume = |name: &str| {
        name.starts_with(crate::workload::VOLUME_PREFIX)
            || [crate::secret::VOLUME, crate::migrations::VOLUME].contains(&name)
    };
    let env_from = "/spec/containers/0/envFrom";

    let containers = names("/spec/containers", "/name").filter(|name| *name != app);
    let volumes = names("/spec/volumes", "/name").filter(|name| !is_own_volume(name));
    let secrets = names(env_from, "/secretRef/name").filter(|name| *name != crate::secret::object_name(app));
    let sources = secrets.chain(names(env_from, "/configMapRef/name"));

    let mut entries: Vec<_> = containers.map(|name| format!("the container {name}")).collect();
    entries.extend(volumes.map(|name| format!("the volume {name}")));
    entries.extend(sources.map(|name| format!("the environment variables of {name}")));
    entries
}

fn fields<'a>(template: &'a Value, pointer: &str) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    template.pointer(pointer).and_then(Value::as_object).into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_addition_either_stays_or_is_named() {
        let container = json!({
            "name": "shop",
            "securityContext": {"runAsNonRoot": true},
            "livenessProbe": {},
            "envFrom": [{"configMapRef": {"name": "flags"}}, {"secretRef": {"name": "shop-secrets"}}],
        });
        let spec = json!({
            "nodeSelector": {"zone": "a"},
            "containers": [container, {"name": "proxy"}],
            "volumes": [{"name": "volume-0"}, {"name": "cache"}],
        });
        let old = json!({"metadata": {"labels": {"tier": "web", "coracle.dev/assets": "true"}}, "spec": spec});
        let mut new = json!({"spec": {"containers": [{"name": "shop"}]}});

        assert_eq!(carry_over(&old, &mut new), ["nodeSelector", "securityContext", "the label tier"]);
        assert_eq!(new["spec"]["nodeSelector"]["zone"], "a");
        assert_eq!(
            removed(&old, &new, "shop"),
            [
                "the field livenessProbe",
                "the container proxy",
                "the volume cache",
                "the environment variables of flags"
            ]
        );
    }
}
