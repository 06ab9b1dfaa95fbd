//! Consistent reads of a namespace's NetworkPolicies.
//!
//! Watches of different resources are not ordered, so the kubelet can see a Pod before this crate sees a policy that was created
//! first. A list from the API server shows which policy events are still outstanding.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, Client, ResourceExt, api::ListParams};
use parking_lot::Mutex;

/// The delay before a list is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The resource versions of a namespace's policies at one revision of the store.
#[derive(Debug, Default)]
pub(crate) struct PolicyVersions {
    pub revision: u64,
    pub by_name: HashMap<String, u64>,
}

/// Parses a resource version. Those of the offline cache are not numbers, and count as older than all others.
pub(crate) fn parse_version(version: Option<&str>) -> u64 {
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Lists policies, with at most one request in flight per namespace. Callers that arrive during a request share the next one.
pub(crate) struct ConsistentReader {
    client: Client,
    queues: Mutex<HashMap<String, Weak<Queue>>>,
}

#[derive(Default)]
struct Queue {
    /// The number of reads that have begun.
    started: AtomicU64,
    /// The last successful read and its number. Locked during a read.
    last: tokio::sync::Mutex<(u64, Arc<PolicyVersions>)>,
}

impl ConsistentReader {
    pub fn new(client: Client) -> Self {
        Self { client, queues: Mutex::default() }
    }

    /// Returns a state that is no older than the call. Retries indefinitely while no server is available.
    ///
    /// # Errors
    /// If a server rejects the request.
    pub async fn read(&self, namespace: &str) -> Result<Arc<PolicyVersions>, kube::Error> {
        let queue = self.queue(namespace);
        let started_before = queue.started.load(Ordering::SeqCst);

        let mut last = queue.last.lock().await;
        if last.0 <= started_before {
            let number = queue.started.fetch_add(1, Ordering::SeqCst) + 1;
            *last = (number, Arc::new(self.list(namespace).await?));
        }
        Ok(last.1.clone())
    }

    fn queue(&self, namespace: &str) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        queues.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queue = Arc::default();
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.insert(namespace.to_owned(), Arc::downgrade(&queue));
            queue
        })
    }

    async fn list(&self, namespace: &str) -> Result<PolicyVersions, kube::Error> {
        let api = Api::<NetworkPolicy>::namespaced(self.client.clone(), namespace);
        let list = loop {
            match api.list_metadata(&ListParams::default()).await {
                Ok(list) => break list,
                Err(kube::Error::Api(status)) if status.code < 500 && status.code != 429 => {
                    return Err(kube::Error::Api(status));
                }
                Err(error) => tracing::debug!(%error, namespace, "failed to list NetworkPolicies; retrying"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };

        let versions =
            list.iter().map(|item| (item.name_any(), parse_version(item.metadata.resource_version.as_deref())));
        Ok(PolicyVersions {
            revision: parse_version(list.metadata.resource_version.as_deref()),
            by_name: versions.collect(),
        })
    }
}
