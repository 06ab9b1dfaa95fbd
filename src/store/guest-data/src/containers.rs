//! The liveness of containers, from which guests' replicas derive who holds a lease.

use bytes::Bytes;
use serde_json::Value;
use storage::{KeyRange, RangeRequest, SharedStore, StoreError};

/// The Pods and Nodes in this server's replica of the cluster's store.
#[derive(Clone)]
pub struct Containers {
    /// The cluster's store.
    pub store: SharedStore,
    /// The prefix of the keys of Pods.
    pub pods_prefix: String,
    /// The prefix of the keys of Nodes.
    pub nodes_prefix: String,
}

impl Containers {
    /// Whether the container `name`, given as `POD/CONTAINER`, is running on a Ready node. This blocks.
    ///
    /// The keys on which the result depends are added to `sources`.
    pub fn is_running(&self, namespace: &str, name: &str, sources: &mut Vec<Bytes>) -> Result<bool, StoreError> {
        let (pod, container) = name.split_once('/').unwrap_or((name, ""));
        let pod = self.object(format!("{}{namespace}/{pod}", self.pods_prefix), sources)?;
        let mut statuses = ["containerStatuses", "initContainerStatuses"]
            .into_iter()
            .flat_map(|list| pod["status"][list].as_array().into_iter().flatten());
        if !statuses.any(|status| status["name"] == container && status["state"]["running"].is_object()) {
            return Ok(false);
        }

        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        let node = self.object(format!("{}{node}", self.nodes_prefix), sources)?;
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        Ok(conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True"))
    }

    /// Returns the ranges that have all keys on which [`Self::is_running`] can depend.
    pub fn ranges(&self, namespace: &str) -> [KeyRange; 2] {
        [format!("{}{namespace}/", self.pods_prefix), self.nodes_prefix.clone()].map(KeyRange::prefix)
    }

    /// Returns null if the object does not exist.
    fn object(&self, key: String, sources: &mut Vec<Bytes>) -> Result<Value, StoreError> {
        let key = Bytes::from(key);
        sources.push(key.clone());
        let stored = self.store.range_local(&RangeRequest::new(KeyRange::key(key)))?.kvs.pop();
        Ok(stored.and_then(|stored| serde_json::from_slice(&stored.value).ok()).unwrap_or_default())
    }
}
