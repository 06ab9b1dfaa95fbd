//! Selects an app's key-value store `default`, if its options do not.

use kube::Client;
use runtime_ipc::keyvalue::{ANNOTATION, DEFAULT_STORE, NODE_ANNOTATION, Scope, app_store};
use serde_json::Value;

use super::{Image, nodes::outdated_node};
use crate::output::print_hint;

/// Returns the scope of a new app. It is `None` unless the image may be a Spin application.
pub fn new_scope<'a>(image: &Image, name: &'a str) -> Option<Scope<'a>> {
    match image {
        Image::Built { artifact, .. } => artifact.app.as_ref().map(|_| Scope::App(name)),
        Image::Reference(_) => Some(Scope::AppIfSpin(name)),
    }
}

/// Returns the value of [`ANNOTATION`] for an app whose options have none. `template` is the Pod template that is deployed now.
///
/// A new app gets [`new_scope`]. An existing one keeps what it has, so that it neither rolls out nor changes its store.
pub async fn select(
    client: &Client,
    image: &Image,
    name: &str,
    template: Option<&Value>,
    is_cluster_new: bool,
) -> Result<Option<String>, kube::Error> {
    match template.map(|template| template["metadata"]["annotations"][ANNOTATION].as_str()) {
        Some(None) => return Ok(None),
        Some(Some(previous)) if Scope::parse(previous).is_some() => return Ok(Some(previous.to_owned())),
        // Another backend is removed with its option.
        Some(Some(_)) | None => {}
    }

    let Some(scope) = new_scope(image, name) else { return Ok(None) };
    if !is_cluster_new && let Some(node) = outdated_node(client, NODE_ANNOTATION).await? {
        print_hint(&format!(
            "warning: node {node} does not support a key-value store for each app, so the app shares the namespace's store \
             default; after the upgrade, add --annotation {ANNOTATION}={scope}"
        ));
        return Ok(None);
    }

    // The app may be new only because it was deleted, and have its keys in the namespace's store.
    let subject = match image {
        Image::Built { artifact, .. } => {
            let components = artifact.app.iter().flat_map(|app| &app.components);
            let mut stores = components.flat_map(|component| &component.key_value_stores);
            stores.any(|store| store == DEFAULT_STORE).then_some("The app")
        }
        Image::Reference(_) => Some("If it is a Spin application, the app"),
    };
    if let Some(subject) = subject {
        print_hint(&format!(
            "{subject} gets its own key-value store, {}. For the namespace's store default, add --annotation {ANNOTATION}={}",
            app_store(name),
            Scope::Namespace,
        ));
    }
    Ok(Some(scope.to_string()))
}
