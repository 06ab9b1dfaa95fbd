//! An on-disk cache of API responses, which lets a node restart its Pods when no API server is reachable.
//!
//! ```text
//!   kubelet, kube-proxy, dns ─► client() ─────────── TeeBody ─────────────► pool ─► servers
//!                                  │                    └► writer ─► tracker ─► journal ─► disk
//!                                  └─ no server reached since start ─► snapshot ◄──────────┘
//! ```
//!
//! Responses to the requests that Pods depend on (`request`) are stripped and retained while a Pod needs them
//! (`retention`). They are served only until the first server is reached; then every client lists again.

mod endpoints;
mod journal;
mod line;
mod request;
mod retention;
mod snapshot;
mod tee_body;
mod tracker;
mod writer;

use std::{
    io,
    path::Path,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use component_base::{SharedClock, Tasks};
use fs_utils::{files, ignore_not_found};
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use kube::{Client, client::Body};
use serde_json::Value;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout_at},
};

use journal::Journal;
pub use line::LineCodec;
use request::{CacheKey, CacheableRequest};
use snapshot::Snapshot;
use tee_body::TeeBody;
use writer::{ObservedResponse, Writer};

/// How long after start-up requests wait for a server before the cache serves them.
pub const SERVER_WAIT: Duration = Duration::from_secs(2);
/// The interval between probes of a server that failed to respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type ResponseBody = UnsyncBoxBody<Bytes, kube::Error>;

/// Records API responses, and serves those of the previous run while no server is reachable.
pub struct OfflineCache {
    /// The upstream client.
    client: Client,
    /// The previous run's responses; `None` once a server has been reached.
    snapshot: watch::Sender<Option<Arc<Snapshot>>>,
    /// The snapshot is not served before this time.
    not_before: Instant,
    writer: mpsc::UnboundedSender<(CacheKey, ObservedResponse)>,
    watches: AtomicU64,
    has_listed_pods: AtomicBool,
    clock: SharedClock,
}

/// Deletes the cache directory.
///
/// # Errors
/// If I/O fails.
pub fn delete(dir: &Path) -> io::Result<()> {
    ignore_not_found(std::fs::remove_dir_all(dir))
}

impl OfflineCache {
    /// Opens the cache of `node` in `dir`, in front of `client`. Requests wait for a server for up to `server_wait`.
    ///
    /// # Errors
    /// If I/O fails.
    pub fn open(
        dir: &Path,
        codec: LineCodec,
        client: Client,
        node: &str,
        server_wait: Duration,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> io::Result<Arc<Self>> {
        files::create_private_dir(dir)?;
        let (mut journal, mut records, unreadable) = Journal::open(&dir.join("answers"), codec)?;
        let own_pods = format!("pods//{node}");
        if records.iter().any(|(key, ..)| key.starts_with("pods/") && *key != own_pods) {
            // The node has been renamed, so no response would ever replace these entries.
            for (key, name, _) in records.drain(..) {
                journal.remove(&key, &name);
            }
        }
        if unreadable > 0 {
            let cause =
                format!("{unreadable} entries are corrupt, of a newer version, or encrypted with a missing key");
            fs_utils::repairs::record(&dir.join("answers"), cause, "skipped them until a server sends them again");
        }

        let (writer, responses) = mpsc::unbounded_channel();
        let cache = Arc::new(Self {
            client,
            snapshot: watch::Sender::new(Snapshot::new(records).map(Arc::new)),
            not_before: Instant::now() + server_wait,
            writer,
            watches: AtomicU64::default(),
            has_listed_pods: AtomicBool::default(),
            clock,
        });
        tasks.spawn_graceful("offline-cache", Writer::new(journal).run(responses, tasks.stopping()));
        if cache.snapshot.borrow().is_some() {
            tasks.spawn("first-contact", cache.clone().probe_servers(format!("/api/v1/nodes/{node}")));
        }
        Ok(cache)
    }

    /// An API client that goes through the cache.
    pub fn client(self: &Arc<Self>) -> Client {
        let cache = self.clone();
        Client::new(tower::service_fn(move |request| cache.clone().handle(request)), "default")
    }

    /// Erases the ingress proxy's Secrets. They are recorded again from its next list.
    pub fn erase_virtual_hosts(&self) {
        // The writer may stop before its clients.
        let _ = self.writer.send((request::VIRTUAL_HOSTS.to_owned(), ObservedResponse::Erase));
    }

    /// Whether a server has listed the node's Pods since start-up.
    pub fn has_listed_pods(&self) -> bool {
        self.has_listed_pods.load(Ordering::Acquire)
    }

    /// Reads the Node until a server responds, and then drops the snapshot. No other response does that, because a
    /// server without a quorum can still reject a request or review a token.
    async fn probe_servers(self: Arc<Self>, path: String) {
        let mut probe = pin!(async {
            let request = || Request::get(&path).body(Body::empty()).expect("a node name is valid in a path");
            let is_serving = |status: StatusCode| !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS;
            while !self.client.send(request()).await.is_ok_and(|response| is_serving(response.status())) {
                sleep(RETRY_INTERVAL).await;
            }
            self.snapshot.send_replace(None);
        });
        if timeout_at(self.not_before, &mut probe).await.is_err() {
            tracing::warn!("failed to reach any server; starting Pods from the offline cache");
            probe.await;
            tracing::warn!("reached a server; no longer using the offline cache");
        }
    }

    async fn handle(self: Arc<Self>, request: Request<Body>) -> Result<Response<ResponseBody>, kube::Error> {
        let Some(cacheable) = CacheableRequest::parse(&request) else {
            return Ok(self.client.send(request).await?.map(BodyExt::boxed_unsync));
        };
        if let Some(snapshot) = self.snapshot().await
            && let Some(response) = self.serve_from_snapshot(snapshot, &cacheable)
        {
            return Ok(response);
        }

        if matches!(&cacheable, CacheableRequest::Watch { since, .. } if snapshot::is_snapshot_version(since)) {
            return Ok(full_response(snapshot::end()));
        }
        let response = self.client.send(request).await?;
        Ok(self.record(cacheable, response))
    }

    /// The snapshot, unless a server is reached before `not_before`.
    async fn snapshot(&self) -> Option<Arc<Snapshot>> {
        let mut snapshot = self.snapshot.subscribe();
        // A timeout means that the snapshot is used.
        let _ = timeout_at(self.not_before, snapshot.wait_for(Option::is_none)).await;
        snapshot.borrow().clone()
    }

    fn serve_from_snapshot(
        &self,
        snapshot: Arc<Snapshot>,
        cacheable: &CacheableRequest,
    ) -> Option<Response<ResponseBody>> {
        let body: Value = match cacheable {
            CacheableRequest::List { key, .. } => snapshot.list(key)?,
            CacheableRequest::Get { key } => snapshot.get(key)?,
            CacheableRequest::Token { key, parameters } => snapshot.token(key, parameters, self.clock.now())?,
            CacheableRequest::Status { pod, patch } => {
                snapshot.patch_pod_status(pod, &serde_json::from_slice(patch).ok()?)?
            }
            CacheableRequest::Watch { key, since } => {
                if !snapshot::is_snapshot_version(since) {
                    return None;
                }
                let mut snapshots = self.snapshot.subscribe();
                // The sender is dropped only with the cache, when no client is left.
                let reached = async move { drop(snapshots.wait_for(Option::is_none).await) };
                let events = snapshot.watch(key.clone(), since, Box::pin(reached));
                return Some(Response::new(StreamBody::new(events.map(Frame::data).map(Ok)).boxed_unsync()));
            }
        };
        Some(full_response(body.to_string().into()))
    }

    /// Copies the response to the writer as the client reads it.
    fn record(&self, cacheable: CacheableRequest, response: Response<Body>) -> Response<ResponseBody> {
        if !response.status().is_success() {
            return response.map(BodyExt::boxed_unsync);
        }

        let (key, last) = match cacheable {
            CacheableRequest::List { key, after } => {
                if key.starts_with("pods/") {
                    self.has_listed_pods.store(true, Ordering::Release);
                }
                (key, ObservedResponse::List(after, Vec::new()))
            }
            CacheableRequest::Watch { key, since } => {
                let watch = self.watches.fetch_add(1, Ordering::Relaxed);
                // The writer may stop before its clients.
                let _ = self.writer.send((key.clone(), ObservedResponse::WatchStarted(watch, since)));
                (key, ObservedResponse::WatchEnded(watch))
            }
            CacheableRequest::Get { key } if retention::is_pod_dependency(&key) => {
                (key, ObservedResponse::Get(Vec::new()))
            }
            CacheableRequest::Token { key, parameters } => (key, ObservedResponse::Token(parameters, Vec::new())),
            CacheableRequest::Get { .. } | CacheableRequest::Status { .. } => {
                return response.map(BodyExt::boxed_unsync);
            }
        };

        let writer = self.writer.clone();
        response.map(|body| TeeBody { body, key, last, writer }.boxed_unsync())
    }
}

fn full_response(text: Bytes) -> Response<ResponseBody> {
    Response::new(Full::new(text).map_err(|never| match never {}).boxed_unsync())
}

#[cfg(test)]
mod tests;
