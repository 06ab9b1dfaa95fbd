//! The parts of a Pod template that give an app its secrets.
//!
//! `envFrom` and a projected volume pass on all keys of the Secret, so a new key needs no other template. Both are
//! optional. A required key also has an `env` entry, without which the kubelet does not start the container.

use k8s_openapi::api::core::v1::{Container, EnvVar, PodSpec, PodTemplateSpec};
use serde::Deserialize;
use serde_json::{Value, json};

use super::object_name;
use crate::workload::{VARIABLE_PREFIX, push_item};

/// The directory in which a container finds its secrets.
pub const DIR: &str = "/etc/secrets";
/// The name of their volume.
pub const VOLUME: &str = "secrets";

/// Gives the first container of a Pod spec the app's secrets. Call it after adding the other variables and volumes. It
/// is idempotent.
pub fn attach(pod_spec: &mut Value, app: &str, required: &[String]) {
    let secret = object_name(app);
    let reference = json!({"name": secret, "optional": true});
    let Some(container) = pod_spec.pointer_mut("/containers/0") else { return };

    if !items(&container["envFrom"]).any(|source| source["secretRef"]["name"] == secret) {
        push_item(&mut container["envFrom"], json!({"secretRef": reference}));
    }
    for name in required {
        if !items(&container["env"]).any(|variable| variable["name"] == *name) {
            let source = json!({"secretKeyRef": {"name": secret, "key": name}});
            push_item(&mut container["env"], json!({"name": name, "valueFrom": source}));
        }
    }

    let mounts = items(&container["volumeMounts"]);
    let mounted = mounts.filter(|mount| mount["mountPath"] == DIR).map(|mount| mount["name"].clone()).next();
    if mounted.as_ref().is_some_and(|name| name == VOLUME) {
        return;
    }

    // A directory has one mount, so the volume of `--secret` becomes a source of the projection.
    let is_replaced = |volume: &Value| Some(&volume["name"]) == mounted.as_ref() && volume["secret"].is_object();
    let mut sources = Vec::new();
    if let Some(volume) = remove(&mut pod_spec["volumes"], is_replaced) {
        remove(&mut pod_spec["containers"][0]["volumeMounts"], |mount| mount["mountPath"] == DIR);
        sources.push(json!({"secret": {"name": volume["secret"]["secretName"], "items": volume["secret"]["items"]}}));
    }
    // Of two sources with the same key, the later one wins.
    sources.push(json!({"secret": reference}));
    // With the server's default, a template compares equal to a stored one.
    let projected = json!({"defaultMode": 0o644, "sources": sources});
    push_item(&mut pod_spec["volumes"], json!({"name": VOLUME, "projected": projected}));
    push_item(&mut pod_spec["containers"][0]["volumeMounts"], json!({"name": VOLUME, "mountPath": DIR}));
}

/// Gives the template `to` the app's secrets if `from` has them, so that a rollback keeps them.
pub fn carry_over(from: &PodTemplateSpec, to: &mut PodTemplateSpec, app: &str) {
    if is_attached(from, app) {
        attach_to_template(to, app);
    }
}

/// Returns the environment variables that would hide one of the secrets `names` from the guest.
pub fn overrides(template: &PodTemplateSpec, app: &str, names: &[String]) -> Vec<String> {
    let hides = |variable: &str, name: &str| {
        // A Spin variable reads both of these spellings before the one in lower case.
        let unprefixed = variable.strip_prefix(VARIABLE_PREFIX).unwrap_or(variable);
        variable == name || unprefixed == name.to_ascii_uppercase()
    };
    let others = env(template).filter(|variable| !is_requirement(variable, app));
    let hiding = others.filter(|variable| names.iter().any(|name| hides(&variable.name, name)));
    hiding.map(|variable| variable.name.clone()).collect()
}

/// Removes the [`overrides`], and returns them.
pub fn remove_overrides(template: &mut PodTemplateSpec, app: &str, names: &[String]) -> Vec<String> {
    let removed = overrides(template, app, names);
    let container = template.spec.as_mut().and_then(|spec| spec.containers.first_mut());
    if let Some(env) = container.and_then(|container| container.env.as_mut()) {
        env.retain(|variable| !removed.contains(&variable.name));
    }
    removed
}

/// Whether the variable is the entry of a required secret.
pub fn is_requirement(variable: &EnvVar, app: &str) -> bool {
    let reference = variable.value_from.as_ref().and_then(|source| source.secret_key_ref.as_ref());
    reference.is_some_and(|reference| reference.name == object_name(app))
}

/// Returns the names of the secrets without which the Pods do not start.
pub fn required(template: &PodTemplateSpec, app: &str) -> Vec<String> {
    let references = env(template).filter_map(|variable| variable.value_from.as_ref()?.secret_key_ref.as_ref());
    let required =
        references.filter(|reference| reference.name == object_name(app) && reference.optional != Some(true));
    required.map(|reference| reference.key.clone()).collect()
}

pub(super) fn is_attached(template: &PodTemplateSpec, app: &str) -> bool {
    let sources = container(template).into_iter().flat_map(|container| container.env_from.iter().flatten());
    sources.filter_map(|source| source.secret_ref.as_ref()).any(|reference| reference.name == object_name(app))
}

pub(super) fn attach_to_template(template: &mut PodTemplateSpec, app: &str) {
    let Some(spec) = &mut template.spec else { return };
    let mut value = json!(spec);
    attach(&mut value, app, &[]);
    *spec = PodSpec::deserialize(&value).expect("attaching keeps a Pod spec well-formed");
}

fn container(template: &PodTemplateSpec) -> Option<&Container> {
    template.spec.as_ref()?.containers.first()
}

fn env(template: &PodTemplateSpec) -> impl Iterator<Item = &EnvVar> {
    container(template).into_iter().flat_map(|container| container.env.iter().flatten())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn remove(list: &mut Value, matches: impl Fn(&Value) -> bool) -> Option<Value> {
    let items = list.as_array_mut()?;
    let index = items.iter().position(matches)?;
    Some(items.remove(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(spec: &Value) -> PodTemplateSpec {
        PodTemplateSpec::deserialize(&json!({"spec": spec})).unwrap()
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn attaching_twice_changes_nothing() {
        let mut spec = json!({"containers": [{"name": "shop"}]});
        attach(&mut spec, "shop", &names(&["TOKEN"]));
        let once = spec.clone();
        attach(&mut spec, "shop", &names(&["TOKEN"]));

        assert_eq!(spec, once);
        assert!(is_attached(&template(&spec), "shop"));
        assert_eq!(required(&template(&spec), "shop"), ["TOKEN"]);
    }

    #[test]
    fn files_of_the_secret_flag_share_the_directory() {
        let items = json!([{"key": "A", "path": "A"}]);
        let mut spec = json!({
            "containers": [{"name": "shop", "volumeMounts": [{"name": "volume-0", "mountPath": DIR}]}],
            "volumes": [{"name": "volume-0", "secret": {"secretName": "shop-x", "items": items}}],
        });
        attach(&mut spec, "shop", &[]);

        let sources = json!([
            {"secret": {"name": "shop-x", "items": items}},
            {"secret": {"name": "shop-secrets", "optional": true}},
        ]);
        assert_eq!(spec["volumes"], json!([{"name": VOLUME, "projected": {"defaultMode": 420, "sources": sources}}]));
        assert_eq!(spec["containers"][0]["volumeMounts"], json!([{"name": VOLUME, "mountPath": DIR}]));
    }

    #[test]
    fn rollback_keeps_secrets_but_not_requirements() {
        let mut spec = json!({"containers": [{"name": "shop"}]});
        let plain = template(&spec);
        attach(&mut spec, "shop", &names(&["TOKEN"]));

        let mut old = plain.clone();
        carry_over(&plain, &mut old, "shop");
        assert_eq!(old, plain);
        carry_over(&template(&spec), &mut old, "shop");
        assert!(is_attached(&old, "shop") && required(&old, "shop").is_empty());
    }

    #[test]
    fn variables_that_hide_a_secret_are_removed() {
        let env = ["A", "B", "SPIN_VARIABLE_C", "D", "OTHER"].map(|name| json!({"name": name, "value": "x"}));
        let mut spec = json!({"containers": [{"name": "shop", "env": env}]});
        attach(&mut spec, "shop", &names(&["E"]));
        let mut template = template(&spec);

        let secrets = names(&["A", "b", "C", "SPIN_VARIABLE_D", "E"]);
        assert_eq!(remove_overrides(&mut template, "shop", &secrets), ["A", "B", "SPIN_VARIABLE_C"]);
        assert!(overrides(&template, "shop", &secrets).is_empty());
        assert_eq!(required(&template, "shop"), ["E"]);
    }
}
