//! The Namespace objects that own guests' data. Data belongs to a UID, so a re-created namespace starts empty.

use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use storage::{EventKind, KeyRange, RangeRequest, SharedStore, StoreError, WatchRequest, WatchStream};
use tokio::time::{Instant, sleep_until};

/// Delay before a watch of a replica that is out of service is started again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The Namespace objects in this server's replica of the cluster's store.
#[derive(Clone)]
pub struct Namespaces {
    /// The cluster's store.
    pub store: SharedStore,
    /// The prefix of the objects' keys.
    pub prefix: String,
}

impl Namespaces {
    /// Whether the namespace `name` does not exist with this UID. An object without a readable UID does not count as deleted.
    ///
    /// This blocks. A lagging replica also lacks new namespaces, so call [`Self::sync`] before deleting data.
    pub fn is_deleted(&self, name: &str, uid: &str) -> Result<bool, StoreError> {
        let request = RangeRequest::new(KeyRange::key(format!("{}{name}", self.prefix)));
        let Some(object) = self.store.range_local(&request)?.kvs.pop() else { return Ok(true) };
        let object: Value = serde_json::from_slice(&object.value).unwrap_or_default();
        Ok(object["metadata"]["uid"].as_str().is_some_and(|current| current != uid))
    }

    /// Waits until the replica has every namespace that was created before the call.
    pub async fn sync(&self) -> Result<(), StoreError> {
        self.store.current_revision().await.map(drop)
    }

    /// Subscribes to deletions.
    pub fn deletions(&self) -> Deletions {
        Deletions { namespaces: self.clone(), watch: None, retry_at: None }
    }
}

/// The times at which garbage collection is due.
pub struct Deletions {
    namespaces: Namespaces,
    watch: Option<WatchStream>,
    retry_at: Option<Instant>,
}

impl Deletions {
    /// Waits until a namespace may have been deleted since the previous call. The first call returns at once. Cancel safe.
    pub async fn next(&mut self) {
        loop {
            let Some(watch) = &mut self.watch else {
                if let Some(retry_at) = self.retry_at {
                    sleep_until(retry_at).await;
                }

                let range = KeyRange::prefix(self.namespaces.prefix.clone());
                match self.namespaces.store.watch(WatchRequest { range, start_revision: None }) {
                    Ok(watch) => self.watch = Some(watch),
                    Err(_) => {
                        self.retry_later();
                        continue;
                    }
                }
                return;
            };

            match watch.next().await {
                Some(Ok(batch)) if batch.events.iter().any(|event| event.kind == EventKind::Delete) => return,
                Some(Ok(_)) => {}
                Some(Err(_)) | None => self.retry_later(),
            }
        }
    }

    /// Makes the next call of [`Self::next`] return after a delay, for a collection that has failed.
    pub fn retry_later(&mut self) {
        self.watch = None;
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
    }
}
