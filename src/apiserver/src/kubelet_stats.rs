//! Queries the kubelets for the metrics APIs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use http::Method;
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use service_traffic::stats::{PODS_MAX, PODS_PARAMETER};

use crate::{cacher::Entry, core::Core, query, subresources};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of kubelets scraped concurrently.
const SCRAPE_CONCURRENCY: usize = 64;
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A node that did not return its statistics.
#[derive(Debug, Clone, thiserror::Error)]
#[error("failed to query node {node}: {cause}")]
pub struct ScrapeError {
    node: String,
    cause: String,
}

/// Sends a GET for each node and path, and returns the results in the same order.
pub async fn scrape<T: DeserializeOwned>(core: &Core, requests: Vec<(String, String)>) -> Vec<Result<T, ScrapeError>> {
    let scrapes = requests.into_iter().map(|(node, path)| async move {
        let result = tokio::time::timeout(SCRAPE_TIMEOUT, get(core, &node, &path)).await;
        let body = result.unwrap_or_else(|_| Err(format!("no response within {} s", SCRAPE_TIMEOUT.as_secs())));
        let stats = body.and_then(|body| serde_json::from_slice(&body).map_err(|error| error.to_string()));
        stats
            .map_err(|cause| ScrapeError { node, cause })
            .inspect_err(|error| tracing::warn!(%error, "metrics are incomplete"))
    });
    stream::iter(scrapes).buffered(SCRAPE_CONCURRENCY).collect().await
}

/// Returns `path`, limited to the Pods with these UIDs unless they are too many. Other kubelets ignore the limit.
pub fn path_for_pods<'a>(path: &str, uids: impl ExactSizeIterator<Item = &'a String>) -> String {
    if uids.len() > PODS_MAX {
        return path.to_owned();
    }
    format!("{path}?{PODS_PARAMETER}={}", uids.map(|uid| query::encode(uid)).collect::<Vec<_>>().join(","))
}

/// Indexes the scheduled ones of `pods` by node name and UID.
pub fn pods_by_node(pods: Vec<Arc<Entry>>) -> BTreeMap<String, BTreeMap<String, Arc<Entry>>> {
    let mut by_node = BTreeMap::<_, BTreeMap<_, _>>::new();
    for pod in pods.into_iter().filter(|pod| !pod.field("spec.nodeName").is_empty()) {
        by_node.entry(pod.field("spec.nodeName").to_owned()).or_default().insert(pod.encoded.uid(), pod);
    }
    by_node
}

/// Decodes only the fields that `T` has.
pub fn decode<T: DeserializeOwned>(entry: &Entry) -> Option<T> {
    serde_json::from_slice(entry.encoded.stored()).ok()
}

async fn get(core: &Core, node: &str, path: &str) -> Result<bytes::Bytes, String> {
    let location = subresources::locate(core, node).map_err(|status| status.message)?;
    let request = subresources::request(Method::GET, path).map_err(|status| status.message)?;
    let response = core.kubelets.send(&location, request).await.map_err(|status| status.message)?;

    let code = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| error.to_string())?.to_bytes();
    if code.is_success() { Ok(body) } else { Err(format!("{code}: {}", String::from_utf8_lossy(&body))) }
}
