//! Applies observed responses to the journal, and writes them in batches.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    journal::Journal,
    request::CacheKey,
    retention,
    tracker::{Change, Tracker, name},
};

/// The delay from the first change to the write, so that a Pod and its dependencies are written together.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// The delay before a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The name of a marker entry that records that a key was listed, even if the list was empty.
pub const LISTED_MARKER: &str = "";

/// A response, or a part of one, from an API server.
#[derive(Debug)]
pub enum ObservedResponse {
    /// A list page, and the continue token that it was requested with.
    List(Option<String>, Vec<u8>),
    /// The response to a get.
    Get(Vec<u8>),
    /// A token, and the parameters that it was requested with.
    Token(String, Vec<u8>),
    /// The watch with this ID started from this resource version.
    WatchStarted(u64, String),
    /// A chunk of the watch's response.
    WatchData(u64, Bytes),
    /// The watch ended.
    WatchEnded(u64),
}

/// The task that owns the journal.
pub struct Writer {
    journal: Journal,
    trackers: HashMap<CacheKey, Tracker>,
}

impl Writer {
    /// Continues an existing journal.
    pub fn new(journal: Journal) -> Self {
        Self { journal, trackers: HashMap::new() }
    }

    /// Records responses until `stop` is cancelled, then flushes.
    pub async fn run(
        mut self,
        mut responses: mpsc::UnboundedReceiver<(CacheKey, ObservedResponse)>,
        stop: CancellationToken,
    ) {
        let mut due: Option<Instant> = None;
        loop {
            let timer = async {
                match due {
                    Some(deadline) => sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                Some((key, response)) = responses.recv() => {
                    if self.observe(key, response) {
                        due.get_or_insert_with(|| Instant::now() + BATCH_DELAY);
                    }
                }
                () = timer => {
                    let (writer, is_written) = self.write().await;
                    self = writer;
                    due = (!is_written).then(|| Instant::now() + RETRY_INTERVAL);
                }
                () = stop.cancelled() => break,
            }
        }

        while let Ok((key, response)) = responses.try_recv() {
            self.observe(key, response);
        }
        self.write().await;
    }

    /// Applies a response. Returns whether it should trigger a write.
    fn observe(&mut self, key: CacheKey, response: ObservedResponse) -> bool {
        let tracker = self.trackers.entry(key.clone()).or_default();
        let changes = match response {
            ObservedResponse::List(after, text) => match serde_json::from_slice(&text) {
                Ok(page) => tracker.on_list_page(after.as_deref(), page),
                Err(_truncated) => return false,
            },
            ObservedResponse::WatchStarted(watch, since) => {
                tracker.begin(watch, &since);
                return false;
            }
            ObservedResponse::WatchData(watch, bytes) => tracker.on_watch_data(watch, &bytes),
            ObservedResponse::WatchEnded(watch) => {
                tracker.end(watch);
                // The watch may have ended because its Pod was deleted.
                return retention::is_pod_dependency(&key);
            }
            ObservedResponse::Get(text) => serde_json::from_slice(&text).map(Change::Upsert).into_iter().collect(),
            ObservedResponse::Token(parameters, text) => {
                let body = serde_json::from_slice::<Value>(&text).unwrap_or_default();
                let token = &body["status"]["token"];
                return token.is_string() && self.journal.set(&key, &parameters, &json!({"token": token}));
            }
        };

        let mut should_write = false;
        for change in changes {
            should_write |= self.apply(&key, change);
        }
        should_write
    }

    fn apply(&mut self, key: &str, change: Change) -> bool {
        match change {
            Change::Upsert(mut object) => {
                let name = name(&object);
                retention::strip(key, &mut object);
                self.journal.set(key, &name, &object)
            }
            Change::Delete(name) => self.journal.remove(key, &name),
            Change::Retain(names) => {
                let mut should_write = self.journal.set(key, LISTED_MARKER, &json!(true));
                for name in self.journal.names(key) {
                    if name != LISTED_MARKER && !names.contains(&name) {
                        should_write |= self.journal.remove(key, &name);
                    }
                }
                should_write
            }
        }
    }

    /// Writes the pending changes. Returns whether that succeeded.
    async fn write(mut self) -> (Self, bool) {
        let writing = tokio::task::spawn_blocking(move || {
            let is_watched = |key: &str| self.trackers.get(key).is_some_and(Tracker::is_watched);
            self.journal.evict_orphans(is_watched);
            let written = self.journal.write();
            self.trackers.retain(|key, tracker| tracker.is_watched() || self.journal.contains(key));
            if let Err(error) = &written {
                tracing::warn!(%error, "failed to write the offline cache; retrying");
            }
            (self, written.is_ok())
        });
        writing.await.expect("writing does not panic")
    }
}
