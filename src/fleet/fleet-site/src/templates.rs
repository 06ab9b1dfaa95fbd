//! Adapts the Pod templates of a version to the site, and makes them replace the site's instead of merging with them.

use std::collections::BTreeMap;

use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams},
};
use manifest_file::Manifest;
use manifests::CHANNEL_MANAGER_PREFIX;
use rollout::{
    guards::foreign_fields,
    workload::{escape, push_item},
};
use serde_json::{Value, json};

use crate::{
    identity, values,
    workloads::{namespace, readings},
};

const CONFIG_ANNOTATION: &str = "fleet.coracle.dev/config-hash";
const HASH_DIGITS: usize = 16;
/// Removing it would restart the Pods.
const RESTART_FIELD: &str = "f:kubectl.kubernetes.io/restartedAt";

/// Returns the JSON pointer of the Pod template, if the manifest has one that can change.
pub fn pointer(manifest: &Manifest) -> Option<&'static str> {
    match (manifest.api_version.as_str(), manifest.kind.as_str()) {
        ("apps/v1", "Deployment" | "StatefulSet" | "DaemonSet") => Some("/spec/template"),
        ("batch/v1", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}

/// Gives each container the `variables` that it does not set itself.
pub fn add_variables(manifests: &mut [Manifest], variables: &BTreeMap<String, String>) {
    for manifest in manifests {
        let Some(pointer) = pointer(manifest) else { continue };
        let specs =
            readings(manifest).filter_map(|object| object.pointer_mut(&format!("{pointer}/spec"))?.as_object_mut());
        let lists = specs.flatten().filter(|(field, _)| matches!(field.as_str(), "containers" | "initContainers"));

        for container in lists.filter_map(|(_, list)| list.as_array_mut()).flatten().filter(|it| it.is_object()) {
            for (name, value) in variables {
                if container["env"].as_array().into_iter().flatten().all(|variable| variable["name"] != *name) {
                    push_item(&mut container["env"], json!({"name": name, "value": escape(value)}));
                }
            }
        }
    }
}

/// Annotates each template with a hash of the version's ConfigMaps and Secrets that it reads, and of the hub's secrets. A change of
/// those then replaces the Pods, so it is tried now and not at the next reboot.
pub async fn add_config_hashes(client: &Client, manifests: &mut [Manifest]) -> kube::Result<()> {
    // A reader of the template must not be able to test guesses of a secret.
    let salt = identity::uid(client).await?;

    for index in 0..manifests.len() {
        let manifest = &manifests[index];
        let Some(pointer) = pointer(manifest) else { continue };
        let mut contents = BTreeMap::new();
        for reference in fleet::references::of(&manifest.object) {
            let is_source = |it: &&Manifest| {
                it.kind == reference.kind && it.name == reference.name && namespace(it) == namespace(manifest)
            };
            let content = match (manifests.iter().find(is_source), reference.app()) {
                (Some(source), _) => {
                    Some(json!(["data", "stringData", "binaryData"].map(|field| &source.object[field])))
                }
                (None, Some(app)) => values::fingerprint(client, namespace(manifest), app).await?.map(Value::from),
                (None, None) => None,
            };
            contents.extend(content.map(|content| (format!("{}/{}", reference.kind, reference.name), content)));
        }

        if !contents.is_empty() {
            let hash = short_hash(&json!([salt, contents]));
            for template in readings(&mut manifests[index]).filter_map(|object| object.pointer_mut(pointer)) {
                annotate(template, CONFIG_ANNOTATION, &hash);
            }
        }
    }
    Ok(())
}

/// Gives `manager` the fields that were added to the workloads' templates on site, so that its next apply removes them. As with
/// `coracle deploy`, placement, restrictions and labels stay.
pub async fn claim_additions(client: &Client, manager: &str, manifests: &[Manifest]) -> kube::Result<()> {
    for manifest in manifests {
        let Some((group, version)) = manifest.api_version.split_once('/').filter(|_| pointer(manifest).is_some())
        else {
            continue;
        };
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, &manifest.kind));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace(manifest), &resource);

        while let Some(live) = api.get_opt(&manifest.name).await? {
            let Some(entries) = with_claimed_additions(&live, manager, manifest) else { break };
            let patch = json!({"metadata": {"resourceVersion": live.resource_version(), "managedFields": entries}});
            match api.patch(&manifest.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => return Err(error),
                Ok(_) => break,
            }
        }
    }
    Ok(())
}

/// Returns the `managedFields` for [`claim_additions`], or `None` if `live` has no additions.
pub fn with_claimed_additions(live: &DynamicObject, manager: &str, manifest: &Manifest) -> Option<Vec<Value>> {
    let path = Vec::from_iter(pointer(manifest)?.split('/').skip(1).map(|field| format!("f:{field}")));
    let mut entries = Vec::from_iter(live.managed_fields().iter().map(|entry| json!(entry)));

    let mut additions = json!({});
    let is_foreign =
        |entry: &&mut Value| entry["manager"].as_str().is_none_or(|it| !it.starts_with(CHANNEL_MANAGER_PREFIX));
    for entry in entries.iter_mut().filter(is_foreign) {
        if let Some(template) = entry.pointer_mut(&format!("/fieldsV1/{}", path.join("/"))) {
            foreign_fields::merge(&mut additions, &take_additions(template));
        }
    }
    if additions == json!({}) {
        return None;
    }

    let fields = path.iter().rev().fold(additions, |inner, field| json!({field: inner}));
    match entries.iter_mut().find(|entry| entry["manager"] == manager && entry["operation"] == "Apply") {
        Some(own) => foreign_fields::merge(&mut own["fieldsV1"], &fields),
        None => entries.push(json!({
            "manager": manager, "operation": "Apply", "apiVersion": manifest.api_version, "fieldsType": "FieldsV1", "fieldsV1": fields,
        })),
    }
    Some(entries)
}

/// Moves the fields that do not stay out of a manager's set for the template.
fn take_additions(template: &mut Value) -> Value {
    let mut taken = json!({});
    let mut take = |from: Option<&mut Value>, path: &[&str], stays: &dyn Fn(&str) -> bool| {
        let Some(Value::Object(fields)) = from else { return };
        for key in Vec::from_iter(fields.keys().filter(|key| *key != "." && !stays(key)).cloned()) {
            let target = path.iter().fold(&mut taken, |target, field| &mut target[field]);
            target[&key] = fields.remove(&key).unwrap_or_default();
        }
    };

    take(template.pointer_mut("/f:metadata/f:annotations"), &["f:metadata", "f:annotations"], &|key| {
        key == RESTART_FIELD
    });
    let stays = |key: &str| key == "f:containers" || foreign_fields::is_kept_in_spec(key.trim_start_matches("f:"));
    take(template.pointer_mut("/f:spec"), &["f:spec"], &stays);

    let mut containers = template.pointer_mut("/f:spec/f:containers");
    let is_restricted = |fields: &Value| fields.get("f:securityContext").is_some();
    let restricted =
        containers.iter().filter_map(|it| it.as_object()).flatten().filter(|(_, fields)| is_restricted(fields));
    let restricted = Vec::from_iter(restricted.map(|(key, _)| key.clone()));
    take(containers.as_deref_mut(), &["f:spec", "f:containers"], &|key| restricted.iter().any(|it| it == key));

    // A container that was added with a restriction stays, and would be invalid without its image.
    for key in &restricted {
        let fields = containers.as_deref_mut().and_then(|all| all.get_mut(key));
        let stays = |field: &str| matches!(field, "f:securityContext" | "f:name" | "f:image");
        take(fields, &["f:spec", "f:containers", key], &stays);
    }
    taken
}

/// Sets an annotation, unless the metadata is malformed, which the API server reports.
pub fn annotate(object: &mut Value, key: &str, value: &str) {
    let is_valid = |field: &Value| field.is_object() || field.is_null();
    if object.is_object() && is_valid(&object["metadata"]) && is_valid(&object["metadata"]["annotations"]) {
        object["metadata"]["annotations"][key] = value.into();
    }
}

/// The order of fields has no effect.
pub fn short_hash(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    let digest = oci::Digest::of(sorted.to_string().as_bytes()).to_string();
    digest.trim_start_matches("sha256:").chars().take(HASH_DIGITS).collect()
}
