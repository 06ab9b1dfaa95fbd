//! Selects where an app's SQLite databases and key-value store `default` are, if its options do not.
//!
//! An existing app keeps what it has, so that it neither rolls out nor changes its data.

use std::ops::ControlFlow;

use pod_annotations::{
    KEY_VALUE, SQLITE,
    key_value::{DEFAULT_STORE, Scope, app_store},
    sqlite::{CLUSTER, is_replicated},
};
use serde_json::Value;

use crate::{Image, Progress, Reporter};

/// The state that the defaults depend on.
pub struct DataDefaults<'a> {
    /// The Pod template that is deployed now.
    pub template: Option<&'a Value>,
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
    pub fn sqlite(&self) -> Option<String> {
        match self.previous(SQLITE.key, is_replicated) {
            ControlFlow::Break(previous) => previous,
            ControlFlow::Continue(()) => Some(CLUSTER.to_owned()),
        }
    }

    /// Returns the value of [`KEY_VALUE`]. A new app gets [`new_scope`].
    pub fn key_value(&self, image: &Image, name: &str, reporter: &Reporter) -> Option<String> {
        if let ControlFlow::Break(previous) = self.previous(KEY_VALUE.key, |value| Scope::parse(value).is_some()) {
            return previous;
        }
        let scope = new_scope(image, name)?;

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
            reporter.report(Progress::OwnStore { subject, store: app_store(name) });
        }
        Some(scope.to_string())
    }

    /// Breaks with the deployed value, or its absence. A value that is not `in_cluster` is removed with its option.
    fn previous(&self, annotation: &str, in_cluster: fn(&str) -> bool) -> ControlFlow<Option<String>> {
        match self.template.map(|template| template["metadata"]["annotations"][annotation].as_str()) {
            Some(previous) if previous.is_none_or(in_cluster) => ControlFlow::Break(previous.map(str::to_owned)),
            _ => ControlFlow::Continue(()),
        }
    }
}
