//! Selects an app's key-value stores, if its options do not. A new app gets its own, and an existing app keeps those that it has.
//!
//! Stores outlast their app. So an app that uses any but its own has a ConfigMap that records them, and that is never pruned.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::api::{Patch, PatchParams};
use pod_annotations::{
    KEY_VALUE,
    key_value::{DEFAULT_LABEL, Scope},
};
use serde_json::{Value, json};

use crate::{
    AppClient, linux_pod,
    objects::{MANAGER, delete_object},
    revisions,
};

const RECORD_KEY: &str = "scope";

/// Returns the value of [`KEY_VALUE`] for the successor of the `deployed` Pod template. `None` keeps the annotation absent.
///
/// # Errors
/// Fails if a request fails.
pub async fn select(app: &AppClient, deployed: Option<&Value>) -> kube::Result<Option<String>> {
    let own = Scope::Private(&app.name);
    let Some((template, scope)) = deployed.zip(deployed.and_then(scope_of)) else {
        let record = app.api::<ConfigMap>().get_opt(&record_name(app)).await?;
        let recorded = record.and_then(|record| record.data?.remove(RECORD_KEY));
        return Ok(Some(recorded.unwrap_or_else(|| own.to_string())));
    };

    if scope != own {
        record(app, template).await?;
    }
    Ok(annotation(template).map(str::to_owned))
}

/// Applies [`select`] to the manifest of a Deployment that was made for an unknown cluster, unless an option has selected its stores.
///
/// # Errors
/// Fails if a request fails.
pub async fn select_in_manifest(app: &AppClient, manifest: &mut Value) -> kube::Result<()> {
    if manifest["metadata"]["labels"][DEFAULT_LABEL].is_null() {
        return Ok(());
    }
    let Some(Value::Object(annotations)) = manifest.pointer_mut("/spec/template/metadata/annotations") else {
        return Ok(());
    };

    let deployed = app.api::<Deployment>().get_opt(&app.name).await?;
    let template = deployed.as_ref().and_then(revisions::template).map(|template| json!(template));
    match select(app, template.as_ref()).await? {
        Some(value) => annotations.insert(KEY_VALUE.key.to_owned(), value.into()),
        None => annotations.remove(KEY_VALUE.key),
    };
    Ok(())
}

/// Records the stores of a Pod template, for a later app of the same name.
pub(crate) async fn record(app: &AppClient, template: &Value) -> kube::Result<()> {
    let Some(scope) = scope_of(template) else { return Ok(()) };
    let api = app.api::<ConfigMap>();
    let name = record_name(app);

    if scope != Scope::Private(&app.name) {
        let data = json!({RECORD_KEY: scope.to_string()});
        let record = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        api.patch(&name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(record)).await?;
    } else if let Some(outdated) = api.get_opt(&name).await? {
        delete_object(&api, &outdated).await?;
    }
    Ok(())
}

/// An app's name has no dot, so no object of another app has this name.
fn record_name(app: &AppClient) -> String {
    format!("{}.key-value", app.name)
}

/// Returns `None` unless the template's guests use the cluster backend.
fn scope_of(template: &Value) -> Option<Scope<'_>> {
    if linux_pod::is_linux_target(template) {
        return None;
    }
    annotation(template).map_or(Some(Scope::Namespace), Scope::parse)
}

fn annotation(template: &Value) -> Option<&str> {
    template["metadata"]["annotations"][KEY_VALUE.key].as_str()
}
