//! Labels the node of `coracle up` as a control plane node.
//!
//! NodeRestriction forbids a kubelet to set `node-role.kubernetes.io` labels, because they attract privileged workloads.
//! The server therefore sets the label, and only on the node that runs in its own process.

use std::time::Duration;

use api_client::Reflector;
use component_base::Backoff;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
    runtime::watcher,
};
use serde_json::json;

pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Adds the label whenever the Node `name` exists without it.
pub async fn maintain(client: Client, name: String) {
    let nodes = Api::all(client);
    let mut backoff = RETRY_BACKOFF;
    loop {
        if let Err(error) = watch_and_label(&nodes, &name).await {
            tracing::debug!(%error, node = name, "failed to label the control plane node; retrying");
        }
        backoff.wait().await;
    }
}

/// Fails if a patch fails. The next call lists again, and so sees whether the Node still needs the label.
async fn watch_and_label(nodes: &Api<Node>, name: &str) -> kube::Result<()> {
    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let mut updates = Reflector::objects(nodes.clone(), config).into_applied();
    while let Some(node) = updates.next().await {
        if !node.labels().contains_key(CONTROL_PLANE) {
            let patch = json!({"metadata": {"labels": {CONTROL_PLANE: ""}}});
            nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        }
    }
    Ok(())
}
