//! Selects where an app's SQLite databases and key-value store `default` are, if its options do not.
//!
//! An existing app keeps what it has, so that it neither rolls out nor changes its data.

use std::ops::ControlFlow;

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use pod_annotations::{
    KEY_VALUE, SQLITE,
    key_value::{self, DEFAULT_STORE, Scope, app_store},
    sqlite::{self, CLUSTER, is_replicated},
};
use serde_json::Value;

use super::{Image, RunError};
use crate::{CliError, output::print_hint};

/// The state that the defaults depend on.
pub struct DataDefaults<'a> {
    pub client: &'a Client,
    /// The Pod template that is deployed now.
    pub template: Option<&'a Value>,
    /// Whether this binary has just started the cluster. It is then of this release, even if its Node does not say so
    /// yet.
    pub is_cluster_new: bool,
}

/// Returns the scope of a new app. It is `None` unless the image has an adapter or may be a Spin application.
pub fn new_scope<'a>(image: &Image, name: &'a str) -> Option<Scope<'a>> {
    match image {
        Image::Built { artifact, .. } => (artifact.app.is_some() || artifact.has_files()).then_some(Scope::App(name)),
        Image::Linux(_) => None,
        Image::Reference(_) => Some(Scope::AppIfSpin(name)),
    }
}

impl DataDefaults<'_> {
    /// Returns the value of [`SQLITE`]. A new app gets replicated databases.
    pub async fn sqlite(&self) -> Result<Option<String>, kube::Error> {
        let annotation = SQLITE.key;
        if let ControlFlow::Break(previous) = self.previous(annotation, is_replicated) {
            return Ok(previous);
        }

        if let Some(node) = self.outdated_node(sqlite::NODE_ANNOTATION).await? {
            print_hint(&format!(
                "warning: node {node} does not support replicated SQLite, so the app's databases are deleted with its Pods; \
                 after the upgrade, add --annotation {annotation}={CLUSTER}"
            ));
            return Ok(None);
        }
        Ok(Some(CLUSTER.to_owned()))
    }

    /// Returns the value of [`KEY_VALUE`]. A new app gets [`new_scope`].
    pub async fn key_value(&self, image: &Image, name: &str) -> Result<Option<String>, kube::Error> {
        let annotation = KEY_VALUE.key;
        if let ControlFlow::Break(previous) = self.previous(annotation, |value| Scope::parse(value).is_some()) {
            return Ok(previous);
        }

        let Some(scope) = new_scope(image, name) else { return Ok(None) };
        if let Some(node) = self.outdated_node(key_value::NODE_ANNOTATION).await? {
            print_hint(&format!(
                "warning: node {node} does not support a key-value store for each app, so the app shares the namespace's store \
                 default; after the upgrade, add --annotation {annotation}={scope}"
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
            Image::Linux(_) => None,
            Image::Reference(_) => Some("If it is a Spin application, the app"),
        };
        if let Some(subject) = subject {
            print_hint(&format!(
                "{subject} gets its own key-value store, {}. For the namespace's store default, add --annotation {annotation}={}",
                app_store(name),
                Scope::Namespace,
            ));
        }
        Ok(Some(scope.to_string()))
    }

    /// Fails if a node would ignore the app's migrations, and so run it against the old schema.
    pub async fn check_migrations(&self) -> Result<(), CliError> {
        match self.outdated_node(sqlite::MIGRATIONS_NODE_ANNOTATION).await? {
            Some(node) => Err(RunError::MigrationsUnsupported(node).into()),
            None => Ok(()),
        }
    }

    /// Breaks with the deployed value, or its absence. A value that is not `in_cluster` is removed with its option.
    fn previous(&self, annotation: &str, in_cluster: fn(&str) -> bool) -> ControlFlow<Option<String>> {
        match self.template.map(|template| template["metadata"]["annotations"][annotation].as_str()) {
            Some(previous) if previous.is_none_or(in_cluster) => ControlFlow::Break(previous.map(str::to_owned)),
            _ => ControlFlow::Continue(()),
        }
    }

    /// Returns a node that lacks the annotation of a feature. It would reject every component that imports the
    /// feature's interface, as most SDKs do.
    async fn outdated_node(&self, annotation: &str) -> Result<Option<String>, kube::Error> {
        if self.is_cluster_new {
            return Ok(None);
        }

        match Api::<Node>::all(self.client.clone()).list_metadata(&ListParams::default()).await {
            Ok(nodes) => {
                Ok(nodes.iter().find(|node| !node.annotations().contains_key(annotation)).map(|node| node.name_any()))
            }
            // If a node is outdated after all, the rollout fails with an error, which is better than losing data.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
            Err(error) => Err(error),
        }
    }
}
