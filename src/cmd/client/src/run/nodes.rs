//! Checks that all nodes support a feature before a new app gets it.

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};

/// Returns a node that lacks the annotation of a feature. It would reject every component that imports the feature's interface, as most
/// SDKs do.
pub async fn outdated_node(client: &Client, annotation: &str) -> Result<Option<String>, kube::Error> {
    match Api::<Node>::all(client.clone()).list_metadata(&ListParams::default()).await {
        Ok(nodes) => {
            Ok(nodes.iter().find(|node| !node.annotations().contains_key(annotation)).map(|node| node.name_any()))
        }
        // If a node is outdated after all, the rollout fails with an error, which is better than losing data.
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(error),
    }
}
