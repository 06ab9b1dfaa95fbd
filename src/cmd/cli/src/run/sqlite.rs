//! Selects where an app's SQLite databases are, if its options do not.

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use runtime_ipc::sqlite::{ANNOTATION, CLUSTER, NODE_ANNOTATION, is_replicated};
use serde_json::Value;

use crate::context::print_hint;

/// Returns the value of [`ANNOTATION`]. `given` is that of the options, and `template` is the Pod template that is deployed now.
///
/// A new app gets replicated databases. An existing one keeps what it has, so that it neither rolls out nor changes its databases.
pub async fn select(
    client: &Client,
    given: Option<&str>,
    template: Option<&Value>,
    is_cluster_new: bool,
) -> Result<Option<String>, kube::Error> {
    let deployed = template.map(|template| template["metadata"]["annotations"][ANNOTATION].as_str());
    if let Some(given) = given {
        if let Some(previous) = deployed.flatten().filter(|previous| is_replicated(previous) && *previous != given) {
            print_hint(&format!(
                "warning: the app now uses the SQLite databases in {given}, and no data is copied there; to return to its \
                 replicated databases, add --annotation {ANNOTATION}={previous}"
            ));
        }
        return Ok(Some(given.to_owned()));
    }

    match deployed {
        Some(None) => return Ok(None),
        Some(Some(previous)) if is_replicated(previous) => return Ok(Some(previous.to_owned())),
        // A directory is removed with the option that mounted it.
        Some(Some(_)) | None => {}
    }

    // A cluster that this binary has just started is of this release, even if its Node does not say so yet.
    if !is_cluster_new && let Some(node) = outdated_node(client).await? {
        print_hint(&format!(
            "warning: node {node} does not support replicated SQLite, so the app's databases are deleted with its Pods; \
             after the upgrade, add --annotation {ANNOTATION}={CLUSTER}"
        ));
        return Ok(None);
    }
    Ok(Some(CLUSTER.to_owned()))
}

/// Returns a node that would reject [`CLUSTER`] for every component that imports SQLite, as most SDKs do.
async fn outdated_node(client: &Client) -> Result<Option<String>, kube::Error> {
    match Api::<Node>::all(client.clone()).list_metadata(&ListParams::default()).await {
        Ok(nodes) => {
            Ok(nodes.iter().find(|node| !node.annotations().contains_key(NODE_ANNOTATION)).map(|node| node.name_any()))
        }
        // If a node is outdated after all, the rollout fails with an error, which is better than losing data.
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(error),
    }
}
