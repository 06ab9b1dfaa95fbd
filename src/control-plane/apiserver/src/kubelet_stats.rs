//! Queries the kubelets for the metrics APIs, and for the files that apps have written.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use service_traffic::stats::{PODS_MAX, PODS_PARAMETER};

use crate::{cacher::Entry, core::Core, endpoints::Failure, query, subresources};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of kubelets scraped concurrently.
const SCRAPE_CONCURRENCY: usize = 64;
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A node that did not return its statistics.
#[derive(Debug, thiserror::Error)]
#[error("failed to query node {node}: {source}")]
pub struct ScrapeError {
    node: String,
    source: QueryError,
}

impl ScrapeError {
    /// Whether the kubelet lacks the route.
    pub fn is_not_found(&self) -> bool {
        matches!(self.source, QueryError::Status { code: StatusCode::NOT_FOUND, .. })
    }
}

#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error(transparent)]
    Send(#[from] Failure),
    #[error("no response within {} s", SCRAPE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Body(axum::BoxError),
    #[error("{code}: {body}")]
    Status { code: StatusCode, body: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Sends a GET for each node and path, and returns the results in the same order.
pub async fn scrape<T: DeserializeOwned>(core: &Core, requests: Vec<(String, String)>) -> Vec<Result<T, ScrapeError>> {
    let results = send_all(core, &Method::GET, requests).await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        tracing::warn!(%error, "metrics are incomplete");
    }
    results
}

/// Like [`scrape`], with any method. It logs nothing.
pub async fn send_all<T: DeserializeOwned>(
    core: &Core,
    method: &Method,
    requests: Vec<(String, String)>,
) -> Vec<Result<T, ScrapeError>> {
    let responses = requests.into_iter().map(|(node, path)| async move {
        let result = tokio::time::timeout(SCRAPE_TIMEOUT, send(core, method.clone(), &node, &path)).await;
        let body = result.unwrap_or(Err(QueryError::Timeout));
        let response = body.and_then(|body| serde_json::from_slice(&body).map_err(QueryError::Json));
        response.map_err(|source| ScrapeError { node, source })
    });
    stream::iter(responses).buffered(SCRAPE_CONCURRENCY).collect().await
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

async fn send(core: &Core, method: Method, node: &str, path: &str) -> Result<bytes::Bytes, QueryError> {
    let location = subresources::locate(core, node)?;
    let request = subresources::request(method, path)?;
    let response = core.kubelets.send(&location, request).await?;

    let code = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(QueryError::Body)?.to_bytes();
    if !code.is_success() {
        return Err(QueryError::Status { code, body: String::from_utf8_lossy(&body).into_owned() });
    }
    Ok(body)
}
