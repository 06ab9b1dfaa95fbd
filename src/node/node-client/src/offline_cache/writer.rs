//! Applies observed responses to the journal, and writes them in batches.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    time::Duration,
};

use bytes::Bytes;
use component_base::{blocking, timer::sleep_until_some};
use serde_json::{Value, json, value::RawValue};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    journal::Journal,
    request::CacheKey,
    retention,
    tracker::{Change, Tracker},
};

/// The delay from the first change to the write, so that a Pod and its dependencies are written together.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// The size of the pending objects at which they are moved to the journal early.
const MAX_PENDING_BYTES: usize = 8 << 20;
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
    /// The node may no longer have the objects.
    Erase,
}

/// The task that owns the journal.
pub struct Writer {
    journal: Journal,
    trackers: HashMap<CacheKey, Tracker>,
    /// The latest version of each object that changed in this batch. Only that version is ever decoded.
    pending: BTreeMap<(CacheKey, String), Box<RawValue>>,
    pending_bytes: usize,
    /// Whether the journal has a change that triggers a write.
    should_write: bool,
    /// Whether the journal has gained a list that every Pod needs, such as the NetworkPolicies. It is written without
    /// delay.
    has_new_list: bool,
}

impl Writer {
    /// Continues an existing journal.
    pub fn new(journal: Journal) -> Self {
        Self {
            journal,
            trackers: HashMap::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            should_write: false,
            has_new_list: false,
        }
    }

    /// Records responses until `stop` is cancelled, then flushes.
    pub async fn run(
        mut self,
        mut responses: mpsc::UnboundedReceiver<(CacheKey, ObservedResponse)>,
        stop: CancellationToken,
    ) {
        let mut due: Option<Instant> = None;
        loop {
            tokio::select! {
                Some((key, response)) = responses.recv() => {
                    self.observe(key, response);
                    if self.pending_bytes > MAX_PENDING_BYTES {
                        self = self.run_blocking(Self::apply_pending).await;
                    }
                    if mem::take(&mut self.has_new_list) {
                        due = Some(Instant::now());
                    } else if self.should_write || !self.pending.is_empty() {
                        due.get_or_insert_with(|| Instant::now() + BATCH_DELAY);
                    }
                }
                () = sleep_until_some(due) => {
                    self = self.run_blocking(Self::write).await;
                    due = self.should_write.then(|| Instant::now() + RETRY_INTERVAL);
                }
                () = stop.cancelled() => break,
            }
        }

        while let Ok((key, response)) = responses.try_recv() {
            self.observe(key, response);
        }
        // Changes that could wait are written too.
        self.should_write = true;
        self.run_blocking(Self::write).await;
    }

    fn observe(&mut self, key: CacheKey, response: ObservedResponse) {
        let changes = match response {
            ObservedResponse::List(after, text) => self.tracker(&key).on_list_page(after.as_deref(), &text),
            ObservedResponse::WatchStarted(watch, since) => return self.tracker(&key).begin(watch, &since),
            ObservedResponse::WatchData(watch, bytes) => self.tracker(&key).on_watch_data(watch, &bytes),
            ObservedResponse::WatchEnded(watch) => {
                // The watch may have ended because its Pod was deleted.
                self.should_write |= retention::is_pod_dependency(&key);
                return self.tracker(&key).end(watch);
            }
            ObservedResponse::Erase => {
                self.trackers.remove(&key);
                vec![Change::Retain(Default::default())]
            }
            ObservedResponse::Get(text) => Change::from_get(&text).into_iter().collect(),
            ObservedResponse::Token(parameters, text) => {
                let body = serde_json::from_slice::<Value>(&text).unwrap_or_default();
                let token = &body["status"]["token"];
                self.should_write |= token.is_string() && self.journal.set(&key, &parameters, &json!({"token": token}));
                return;
            }
        };
        changes.into_iter().for_each(|change| self.apply(&key, change));
    }

    fn tracker(&mut self, key: &str) -> &mut Tracker {
        self.trackers.entry(key.to_owned()).or_default()
    }

    fn apply(&mut self, key: &str, change: Change) {
        match change {
            Change::Upsert(name, object) => {
                self.pending_bytes += object.get().len();
                let superseded = self.pending.insert((key.to_owned(), name), object);
                self.pending_bytes -= superseded.map_or(0, |object| object.get().len());
            }
            Change::Delete(name) => self.remove(key, name),
            Change::Retain(names) => {
                let is_new = self.journal.set(key, LISTED_MARKER, &json!(true));
                self.should_write |= is_new;
                self.has_new_list |= is_new && !retention::is_pod_dependency(key);

                let pending = self.pending.range((key.to_owned(), String::new())..).map(|(id, _)| id);
                let mut known = self.journal.names(key);
                known.extend(pending.take_while(|(other, _)| other == key).map(|(_, name)| name.clone()));
                for name in known.into_iter().filter(|name| name != LISTED_MARKER && !names.contains(name)) {
                    self.remove(key, name);
                }
            }
        }
    }

    fn remove(&mut self, key: &str, name: String) {
        self.should_write |= self.journal.remove(key, &name);
        self.pending_bytes -= self.pending.remove(&(key.to_owned(), name)).map_or(0, |object| object.get().len());
    }

    /// Moves the pending objects to the journal.
    fn apply_pending(&mut self) {
        self.pending_bytes = 0;
        for ((key, name), object) in mem::take(&mut self.pending) {
            let Ok(mut object) = retention::decode(object.get()) else { continue };
            retention::strip(&key, &mut object);
            self.should_write |= self.journal.set(&key, &name, &object);
        }
    }

    /// Writes the changes if any of them triggers a write. `should_write` stays set if that fails.
    fn write(&mut self) {
        self.apply_pending();
        if !self.should_write {
            return;
        }

        self.journal.evict_orphans(|key| self.trackers.get(key).is_some_and(Tracker::is_watched));
        match self.journal.write() {
            Ok(()) => self.should_write = false,
            Err(error) => tracing::warn!(%error, "failed to write the offline cache; retrying"),
        }
        self.trackers.retain(|key, tracker| tracker.is_watched() || self.journal.contains(key));
        self.trackers.shrink_to_fit();
    }

    async fn run_blocking(mut self, work: fn(&mut Self)) -> Self {
        blocking::run(move || {
            work(&mut self);
            self
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use component_base::OsEntropy;

    use super::{super::LineCodec, *};

    const PODS: &str = "pods//n";

    fn event(kind: &str, name: &str, status: Value) -> ObservedResponse {
        let object = json!({"metadata": {"namespace": "d", "name": name, "resourceVersion": "2"}, "status": status});
        ObservedResponse::WatchData(1, format!("{}\n", json!({"type": kind, "object": object})).into())
    }

    #[tokio::test(start_paused = true)]
    async fn first_list_is_written_before_the_batch_delay() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let codec = LineCodec::open(dir.path().join("keys"), Arc::new(OsEntropy));
        let writer = Writer::new(Journal::open(&path, codec).expect("the file need not exist").0);
        let (sender, responses) = mpsc::unbounded_channel();
        tokio::spawn(writer.run(responses, CancellationToken::new()));

        let list = json!({"metadata": {"resourceVersion": "1"}, "items": []}).to_string().into_bytes();
        sender.send((PODS.to_owned(), ObservedResponse::List(None, list))).expect("the writer runs");
        tokio::time::sleep(BATCH_DELAY / 10).await;

        assert!(std::fs::read_to_string(&path).expect("the file was written").contains(PODS));
    }

    #[test]
    fn only_the_last_version_in_a_batch_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        let codec = LineCodec::open(dir.path().join("keys"), Arc::new(OsEntropy));
        let mut writer = Writer::new(Journal::open(&path, codec).expect("the file need not exist").0);
        let list = json!({"metadata": {"resourceVersion": "1"}, "items": []}).to_string().into_bytes();
        let responses = [
            ObservedResponse::List(None, list),
            ObservedResponse::WatchStarted(1, "1".to_owned()),
            event("ADDED", "a", json!({"phase": "Pending"})),
            event("ADDED", "short-lived", json!({})),
            event("MODIFIED", "a", json!({"phase": "Running"})),
            event("DELETED", "short-lived", json!({})),
        ];
        responses.into_iter().for_each(|response| writer.observe(PODS.to_owned(), response));
        assert_eq!((writer.pending.len(), writer.journal.names(PODS)), (1, vec![LISTED_MARKER.to_owned()]));

        writer.write();
        let written = std::fs::read_to_string(&path).expect("the file was written");
        assert!(written.contains("Running") && !written.contains("Pending") && !written.contains("short-lived"));
        assert_eq!((writer.pending_bytes, writer.should_write), (0, false));

        // The field that changes is not cached.
        writer.observe(PODS.to_owned(), event("MODIFIED", "a", json!({"phase": "Running", "observedGeneration": 2})));
        writer.write();
        assert_eq!(std::fs::read_to_string(&path).expect("the file exists"), written);
    }
}
