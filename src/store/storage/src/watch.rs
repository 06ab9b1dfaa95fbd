//! Watches: history from the database, then live events from the hub.
//!
//! A watch first replays history from its start revision. Once it has caught up, it subscribes to the hub under the
//! hub's lock, so no revision is missed. The hub drops a subscriber that falls behind, which then replays from where it
//! was. Slow watches therefore cost reads, use bounded memory and never block the writer.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use component_base::blocking;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::{Event, KeyRange, Keyspace, StoreError, WatchBatch, WatchRequest, WatchStream};

/// Maximum queued batches per watch. Beyond this, the hub drops the subscriber.
const QUEUED_BATCHES: usize = 1024;
/// Maximum queued bytes of keys and values per watch, not counting the batch being added.
const QUEUED_BYTES: usize = 8 << 20;

/// Publishes each revision's events to the subscribed watches.
#[derive(Debug)]
pub(crate) struct Hub {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The last published revision.
    revision: u64,
    next_id: u64,
    watches: HashMap<u64, Subscriber>,
    /// The number of times that all watches were expired.
    expiry_count: u64,
    closed: bool,
}

#[derive(Debug)]
struct Subscriber {
    range: KeyRange,
    queue: mpsc::Sender<WatchBatch>,
    /// The number of bytes in the queue.
    queued_bytes: Arc<AtomicUsize>,
}

impl Subscriber {
    /// Queues a batch. Returns `false` if the queue is full or closed.
    fn try_send(&self, batch: WatchBatch) -> bool {
        self.queued_bytes.fetch_add(batch_size(&batch), Ordering::Relaxed) <= QUEUED_BYTES
            && self.queue.try_send(batch).is_ok()
    }
}

/// A watch's subscription to the hub. Dropping it unsubscribes.
#[derive(Debug)]
struct Subscription {
    hub: Arc<Hub>,
    id: u64,
    queue: mpsc::Receiver<WatchBatch>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Subscription {
    /// Returns the next batch, or `None` once the hub has dropped this subscriber.
    async fn next(&mut self) -> Option<WatchBatch> {
        let batch = self.queue.recv().await?;
        self.queued_bytes.fetch_sub(batch_size(&batch), Ordering::Relaxed);
        Some(batch)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.hub.state.lock().watches.remove(&self.id);
    }
}

/// The result of [`Hub::subscribe`].
enum SubscribeResult {
    /// The subscription and the current revision.
    Subscribed(Subscription, u64),
    /// The watch must replay history first.
    Behind,
    /// The events delivered so far may be incorrect. Contains the current revision.
    Expired(u64),
    Closed,
}

impl Hub {
    pub(crate) fn new(revision: u64) -> Self {
        Self {
            state: Mutex::new(State { revision, next_id: 0, watches: HashMap::new(), expiry_count: 0, closed: false }),
        }
    }

    /// Sends batches to all matching watches without blocking.
    pub(crate) fn publish(&self, batches: &[WatchBatch]) {
        let Some(last) = batches.last() else { return };
        let events = batches.iter().flat_map(|batch| &*batch.events);
        let mut keys: Vec<&[u8]> = events.map(|event| &event.kv.key[..]).collect();
        keys.sort_unstable();
        let mut state = self.state.lock();
        state.revision = last.revision;
        state.watches.retain(|_, watch| {
            // Most watches do not match, since the API server has one per resource type.
            !contains_any(&watch.range, &keys)
                || batches.iter().filter_map(|batch| select(batch, &watch.range)).all(|batch| watch.try_send(batch))
        });
    }

    /// Drops all subscribers after a snapshot was installed or revisions were skipped, so that they replay.
    pub(crate) fn reset(&self, revision: u64) {
        let mut state = self.state.lock();
        state.revision = revision;
        state.watches.clear();
    }

    /// Terminates all existing watches with a compaction error, which makes clients relist.
    pub(crate) fn expire(&self) {
        let mut state = self.state.lock();
        state.expiry_count += 1;
        state.watches.clear();
    }

    /// Returns the number of calls of [`Hub::expire`].
    fn expiry_count(&self) -> u64 {
        self.state.lock().expiry_count
    }

    /// Ends all watches.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.watches.clear();
    }

    /// Returns the last published revision. A watch that has drained its queue has seen everything up to it.
    pub(crate) fn published_revision(&self) -> u64 {
        self.state.lock().revision
    }

    /// Subscribes a watch that has seen everything before revision `next`.
    fn subscribe(self: &Arc<Self>, range: &KeyRange, next: u64, expiry_count: u64) -> SubscribeResult {
        let mut state = self.state.lock();
        if state.closed {
            return SubscribeResult::Closed;
        }
        if state.expiry_count != expiry_count {
            return SubscribeResult::Expired(state.revision);
        }
        if next <= state.revision {
            return SubscribeResult::Behind;
        }

        let id = state.next_id;
        state.next_id += 1;
        let (sender, queue) = mpsc::channel(QUEUED_BATCHES);
        let queued_bytes = Arc::<AtomicUsize>::default();
        state
            .watches
            .insert(id, Subscriber { range: range.clone(), queue: sender, queued_bytes: queued_bytes.clone() });
        SubscribeResult::Subscribed(Subscription { hub: self.clone(), id, queue, queued_bytes }, state.revision)
    }
}

/// Returns the total size of a batch's keys and values.
fn batch_size(batch: &WatchBatch) -> usize {
    let versions = batch.events.iter().flat_map(|event| [Some(&event.kv), event.prev_kv.as_ref()]);
    versions.flatten().map(|kv| kv.key.len() + kv.value.len()).sum()
}

/// Whether one of the `sorted` keys lies in `range`.
fn contains_any(range: &KeyRange, sorted: &[&[u8]]) -> bool {
    let first = sorted.partition_point(|key| *key < &range.start[..]);
    sorted.get(first).is_some_and(|key| range.contains(key))
}

/// Returns the events of a batch that lie in `range`, or `None` if there are none.
fn select(batch: &WatchBatch, range: &KeyRange) -> Option<WatchBatch> {
    let within = |event: &&Event| range.contains(&event.kv.key);
    let count = batch.events.iter().filter(within).count();
    if count == batch.events.len() {
        return Some(batch.clone());
    }
    (count > 0)
        .then(|| WatchBatch { revision: batch.revision, events: batch.events.iter().filter(within).cloned().collect() })
}

/// The state of a running watch.
struct Watcher {
    keyspace: Keyspace,
    range: KeyRange,
    /// The first revision not yet delivered.
    next: u64,
    /// The hub's expiry count when the watch started.
    expiry_count: u64,
    replayed: VecDeque<WatchBatch>,
    subscription: Option<Subscription>,
    failed: bool,
}

/// Starts a watch.
pub(crate) fn stream(keyspace: Keyspace, request: WatchRequest) -> Result<WatchStream, StoreError> {
    let next = match request.start_revision {
        None | Some(0) => keyspace.revision() + 1,
        Some(start) => start,
    };
    let compacted = keyspace.compacted_revision();
    if next < compacted {
        return Err(StoreError::Compacted { requested: next, compacted });
    }

    let expiry_count = keyspace.hub().expiry_count();
    let range = request.range;
    let watcher =
        Watcher { keyspace, range, next, expiry_count, replayed: VecDeque::new(), subscription: None, failed: false };
    Ok(Box::pin(futures::stream::unfold(watcher, |mut watcher| async move {
        let item = watcher.next().await?;
        watcher.failed = item.is_err();
        Some((item, watcher))
    })))
}

impl Watcher {
    async fn next(&mut self) -> Option<Result<WatchBatch, StoreError>> {
        if self.failed {
            return None;
        }

        loop {
            if let Some(batch) = self.replayed.pop_front() {
                return Some(Ok(batch));
            }

            match &mut self.subscription {
                Some(subscription) => match subscription.next().await {
                    // The start revision may be in the future.
                    Some(batch) if batch.revision < self.next => {}
                    Some(batch) => {
                        self.next = batch.revision + 1;
                        return Some(Ok(batch));
                    }
                    None => self.subscription = None,
                },
                None => match self.keyspace.hub().subscribe(&self.range, self.next, self.expiry_count) {
                    SubscribeResult::Closed => return None,
                    SubscribeResult::Expired(compacted) => {
                        return Some(Err(StoreError::Compacted { requested: self.next, compacted }));
                    }
                    SubscribeResult::Subscribed(subscription, revision) => {
                        self.subscription = Some(subscription);
                        return Some(Ok(WatchBatch { revision, events: Arc::from([]) }));
                    }
                    // A replay may scan a long history that contains no matching event.
                    SubscribeResult::Behind => {
                        match blocking::in_place(|| self.keyspace.replay(&self.range, self.next)) {
                            Ok(replay) => {
                                self.next = replay.next;
                                self.replayed = replay.batches.into();
                            }
                            Err(error) => return Some(Err(error)),
                        }
                    }
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use proptest::{collection::vec, option, prop_assert_eq, proptest};

    use super::*;
    use crate::{Command, Op, Txn, keyspace::tests::open};

    fn apply(keyspace: &Keyspace, success: Vec<Op>) {
        let mut session = keyspace.session();
        session.apply(&Command::Txn(Txn { success, ..Txn::default() })).unwrap();
        session.commit().unwrap();
    }

    fn write(keyspace: &Keyspace, key: &str, value: &str) {
        apply(keyspace, vec![Op::Put { key: key.to_owned().into(), value: value.to_owned().into(), lease: 0 }]);
    }

    fn put(keyspace: &Keyspace, key: &str) {
        write(keyspace, key, "v");
    }

    async fn expect_batch(stream: &mut WatchStream, revision: u64, keys: &[&str]) {
        let batch = stream.next().await.unwrap().unwrap();
        assert_eq!(batch.revision, revision);
        let found: Vec<_> = batch.events.iter().map(|event| event.kv.key.clone()).collect();
        assert_eq!(found, keys);
    }

    proptest! {
        #[test]
        fn watch_is_skipped_only_if_no_key_matches(
            keys in vec(vec(0u8..3, 0..3), 0..6), start in vec(0u8..3, 0..3), end in option::of(vec(0u8..3, 0..3)),
        ) {
            let range = KeyRange { start: start.into(), end: end.map(Into::into) };
            let mut keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            keys.sort_unstable();
            prop_assert_eq!(contains_any(&range, &keys), keys.iter().any(|key| range.contains(key)));
        }
    }

    #[tokio::test]
    async fn watch_replays_history_then_reports_progress_then_streams() {
        let (_directory, keyspace) = open();
        put(&keyspace, "a/1");
        put(&keyspace, "b/1");
        put(&keyspace, "a/2");

        let request = WatchRequest { range: KeyRange::prefix("a/"), start_revision: Some(2) };
        let mut stream = keyspace.watch(request).unwrap();
        expect_batch(&mut stream, 2, &["a/1"]).await;
        expect_batch(&mut stream, 4, &["a/2"]).await;
        expect_batch(&mut stream, 4, &[]).await;
        put(&keyspace, "b/2");
        put(&keyspace, "a/1");
        expect_batch(&mut stream, 6, &["a/1"]).await;
        keyspace.hub().close();
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn slow_watch_misses_nothing_and_does_not_block_writes() {
        let (_directory, keyspace) = open();
        let mut stream = keyspace.watch(WatchRequest { range: KeyRange::all(), start_revision: None }).unwrap();
        expect_batch(&mut stream, 1, &[]).await;
        let count = QUEUED_BATCHES as u64 + 500;
        for _ in 0..count {
            put(&keyspace, "k");
        }

        let mut expected = 2;
        while expected < count + 2 {
            let batch = stream.next().await.unwrap().unwrap();
            if !batch.events.is_empty() {
                assert_eq!(batch.revision, expected);
                expected += 1;
            }
        }
    }

    #[tokio::test]
    async fn slow_watch_of_large_values_is_bounded_and_misses_nothing() {
        let (_directory, keyspace) = open();
        let mut stream = keyspace.watch(WatchRequest { range: KeyRange::all(), start_revision: None }).unwrap();
        expect_batch(&mut stream, 1, &[]).await;
        let large = "v".repeat(1 << 20);
        for _ in 0..20 {
            write(&keyspace, "k", &large);
        }
        assert!(keyspace.hub().state.lock().watches.is_empty(), "the slow watch is still buffering");
        for revision in 2..22 {
            expect_batch(&mut stream, revision, &["k"]).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn long_replay_does_not_starve_other_tasks() {
        let (_directory, keyspace) = open();
        for _ in 0..20 {
            let ops = (0..2000).map(|n| Op::Put { key: format!("{n}").into(), value: "v".into(), lease: 0 }).collect();
            apply(&keyspace, ops);
        }

        let turns = Arc::new(AtomicUsize::new(0));
        let others = tokio::spawn({
            let turns = turns.clone();
            async move {
                loop {
                    turns.fetch_add(1, Ordering::Relaxed);
                    tokio::task::yield_now().await;
                }
            }
        });

        let quiet = WatchRequest { range: KeyRange::prefix("quiet/"), start_revision: Some(2) };
        let mut stream = keyspace.watch(quiet).unwrap();
        let watch_task = tokio::spawn(async move {
            let before = turns.load(Ordering::Relaxed);
            expect_batch(&mut stream, 21, &[]).await;
            turns.load(Ordering::Relaxed) - before
        });
        assert!(watch_task.await.unwrap() > 0, "the replay blocked the only worker thread");
        others.abort();
    }

    #[tokio::test]
    async fn watch_behind_compaction_fails_with_compacted() {
        let (_directory, keyspace) = open();
        let mut stream = keyspace.watch(WatchRequest { range: KeyRange::all(), start_revision: Some(2) }).unwrap();
        for _ in 0..3 {
            put(&keyspace, "k");
        }
        let mut session = keyspace.session();
        session.apply(&Command::Compact { revision: 3 }).unwrap();
        session.commit().unwrap();
        let error = stream.next().await.unwrap().unwrap_err();
        assert!(matches!(error, StoreError::Compacted { requested: 2, compacted: 3 }), "{error}");
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn watch_can_start_in_the_future_and_unsubscribes_on_drop() {
        let (_directory, keyspace) = open();
        let mut stream = keyspace.watch(WatchRequest { range: KeyRange::all(), start_revision: Some(4) }).unwrap();
        expect_batch(&mut stream, 1, &[]).await;
        for _ in 0..3 {
            put(&keyspace, "k");
        }
        expect_batch(&mut stream, 4, &["k"]).await;
        assert_eq!(keyspace.hub().state.lock().watches.len(), 1);
        drop(stream);
        assert!(keyspace.hub().state.lock().watches.is_empty());
    }
}
