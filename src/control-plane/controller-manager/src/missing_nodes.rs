//! Tracks nodes that objects refer to but that do not exist. A node counts as deleted only after a quarantine, because
//! its kubelet may register it again.

use std::{collections::HashMap, time::Duration};

use k8s_openapi::api::core::v1::Node;
use kube::{Client, Resource, core::Request};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::framework::{SyncError, is_not_found};

/// How long a node must be missing before it counts as deleted.
const QUARANTINE: Duration = Duration::from_secs(40);

/// The state of a node that is missing from the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// Still in quarantine. Check again after this delay.
    Quarantined(Duration),
    /// The API server has the node.
    Exists,
    /// The quarantine is over and the API server does not have the node.
    Deleted,
}

/// Records when each missing node was first noticed.
pub struct MissingNodes {
    client: Client,
    since: Mutex<HashMap<String, Instant>>,
}

impl MissingNodes {
    /// Creates an empty tracker. `client` needs permission to get Nodes.
    pub fn new(client: Client) -> Self {
        Self { client, since: Mutex::default() }
    }

    /// Ends the quarantine of a node that is in the cache again.
    pub fn forget(&self, node: &str) {
        self.since.lock().remove(node);
    }

    /// Returns the state of a node that is not in the cache. The first call starts its quarantine.
    ///
    /// # Errors
    /// Fails if the Node cannot be read from the API server.
    pub async fn check(&self, node: &str) -> Result<NodeState, SyncError> {
        let since = *self.since.lock().entry(node.to_owned()).or_insert_with(Instant::now);
        let remaining = QUARANTINE.saturating_sub(since.elapsed());
        if !remaining.is_zero() {
            return Ok(NodeState::Quarantined(remaining));
        }

        // Confirm with the API server, because the cache may be stale.
        let request = Request::new(Node::url_path(&(), None)).get_metadata(node, &Default::default());
        match self.client.request::<Value>(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => Ok(NodeState::Deleted),
            response => Ok(response.map(|_| NodeState::Exists)?),
        }
    }
}
