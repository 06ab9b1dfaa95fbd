//! Selects where an app's SQLite databases are, if its options do not.

use kube::Client;
use runtime_ipc::sqlite::{ANNOTATION, CLUSTER, NODE_ANNOTATION, is_replicated};
use serde_json::Value;

use super::nodes::outdated_node;
use crate::output::print_hint;

/// Returns the value of [`ANNOTATION`] for an app whose options have none. `template` is the Pod template that is deployed now.
///
/// A new app gets replicated databases. An existing one keeps what it has, so that it neither rolls out nor changes its databases.
pub async fn select(
    client: &Client,
    template: Option<&Value>,
    is_cluster_new: bool,
) -> Result<Option<String>, kube::Error> {
    match template.map(|template| template["metadata"]["annotations"][ANNOTATION].as_str()) {
        Some(None) => return Ok(None),
        Some(Some(previous)) if is_replicated(previous) => return Ok(Some(previous.to_owned())),
        // A directory is removed with the option that mounted it.
        Some(Some(_)) | None => {}
    }

    // A cluster that this binary has just started is of this release, even if its Node does not say so yet.
    if !is_cluster_new && let Some(node) = outdated_node(client, NODE_ANNOTATION).await? {
        print_hint(&format!(
            "warning: node {node} does not support replicated SQLite, so the app's databases are deleted with its Pods; \
             after the upgrade, add --annotation {ANNOTATION}={CLUSTER}"
        ));
        return Ok(None);
    }
    Ok(Some(CLUSTER.to_owned()))
}
