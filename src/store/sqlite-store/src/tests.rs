//! The service on a real single-member store, driven with the protocol's messages.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use component_base::OsEntropy;
use encryption::DataKey;
use faulty_store::FaultyStore;
use futures::{FutureExt, StreamExt};
use guest_data::{AdmissionError, Cipher, Demand};
use prost::Message;
use raft::RaftStore;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use sqlite_proto::{
    Begin, DATABASE_BYTES_MAX, Head, PAGE_BYTES, PART_PAGES_MAX, Page, Read, TransactionId, Write, page_count,
};
use storage::{KeyRange, Op, RangeRequest, SharedStore, Store, Txn, WatchRequest};
use tokio::task::JoinHandle;

use super::*;

const NAMESPACES: &str = "/registry/core/namespaces/";
/// Has one key and its encrypted value in hex per line. It must never change.
const LAYOUT_SAMPLE: &str = include_str!("../testdata/layout-1.txt");

struct Fixture {
    store: RaftStore,
    service: Arc<Service>,
    leading: Option<JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a service with the namespaces `a` and `b`, whose UIDs are their names.
    async fn start(limits: Limits) -> Self {
        Self::with_disks(limits, Disks::default()).await
    }

    /// Starts a service whose disks have space for the demands that `fits` accepts.
    async fn with_space(fits: impl Fn(Demand) -> bool + Send + Sync + 'static) -> Self {
        let admit = move |demand| if fits(demand) { Ok(()) } else { Err(AdmissionError::NoSpace("full".to_owned())) };
        Self::with_disks(Limits::default(), Disks::new(move |demand| std::future::ready(admit(demand)).boxed())).await
    }

    async fn with_disks(limits: Limits, disks: Disks) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = faulty_store::open_single_member(dir.path(), 0).await;
        let cipher = Cipher { key: DataKey::new(&[7; DataKey::BYTES]), entropy: Arc::new(OsEntropy) };
        let service = Service::new(Parts {
            replica: Replica { keyspace: store.keyspace().clone(), cipher: Some(Arc::new(cipher)) },
            namespaces: Namespaces { store: Arc::new(store.clone()), prefix: NAMESPACES.to_owned() },
            limits,
            disks,
            metrics: ServiceMetrics::default(),
        });

        let mut fixture = Self { store, service, leading: None, _dir: dir };
        for name in ["a", "b"] {
            let value = format!(r#"{{"metadata": {{"uid": "{name}"}}}}"#).into();
            fixture.apply(Op::Put { key: format!("{NAMESPACES}{name}").into(), value, lease: 0 }).await;
        }
        fixture.new_term(Arc::new(fixture.store.clone())).await;
        fixture
    }

    /// Discards the leader's state. `store` must commit in order with that of the previous term.
    async fn new_term(&mut self, store: SharedStore) {
        if let Some(leading) = self.leading.take() {
            leading.abort();
            assert!(leading.await.unwrap_err().is_cancelled());
        }

        let service = self.service.clone();
        let term = Term::standalone(store);
        let mut leading = Box::pin(async move { service.lead(term).await });
        assert!(futures::poll!(&mut leading).is_pending());
        self.leading = Some(tokio::spawn(leading));
    }

    async fn apply(&self, operation: Op) {
        self.store.txn(Txn { success: vec![operation], ..Txn::default() }).await.unwrap();
    }

    async fn call_once(&self, namespace: &str, call: Call) -> Reply {
        let namespace = namespace.to_owned();
        let database = "app/default".to_owned();
        self.service.execute(Request { namespace_uid: namespace.clone(), namespace, database, call: Some(call) }).await
    }

    /// Repeats a call as a client does.
    async fn call(&self, namespace: &str, call: Call) -> Reply {
        loop {
            match self.call_once(namespace, call.clone()).await {
                Reply::Busy(()) | Reply::Unavailable(_) => {}
                reply => return reply,
            }
        }
    }

    async fn head(&self, namespace: &str) -> Head {
        let Reply::Head(head) = self.call(namespace, Call::Sync(Begin::default())).await else { panic!("not a head") };
        head
    }

    /// Returns the byte that fills each page of a version.
    async fn content(&self, head: &Head) -> Option<Vec<u8>> {
        let mut content = Vec::new();
        for first in (0..page_count(head.size)).step_by(PART_PAGES_MAX as usize) {
            let count = PART_PAGES_MAX.min(page_count(head.size) - first);
            match self.call("a", Call::Read(Read { version: head.version, first, count })).await {
                Reply::Pages(list) => content.extend(list.pages.iter().map(|page| page.data[PAGE_BYTES - 1])),
                Reply::Expired(()) => return None,
                other => panic!("{other:?}"),
            }
        }
        Some(content)
    }

    /// Commits a file of `pages` pages that are filled with `byte`.
    async fn replace(&self, namespace: &str, client: u64, pages: u32, byte: u8) -> Reply {
        let mut reply = Reply::Done(());
        for call in parts(client, self.head(namespace).await.version, pages, byte) {
            reply = self.call(namespace, call).await;
            if !matches!(reply, Reply::Done(())) {
                break;
            }
        }
        reply
    }

    async fn stored_keys(&self) -> Vec<String> {
        let found = self.store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await.unwrap();
        found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
    }
}

/// Returns the calls of a transaction that writes every page.
fn parts(client: u64, base_version: u64, pages: u32, byte: u8) -> Vec<Call> {
    let transaction = TransactionId { client, sequence: base_version + 1 };
    let size = u64::from(pages) * PAGE_BYTES as u64;
    let data = Bytes::from(vec![byte; PAGE_BYTES]);
    let last = pages.saturating_sub(1) / PART_PAGES_MAX;

    let call = |part| {
        let numbers = part * PART_PAGES_MAX..pages.min((part + 1) * PART_PAGES_MAX);
        let pages = numbers.map(|number| Page { number, data: data.clone() }).collect();
        let write = Write { transaction, base_version, size, part, pages, keeps_lock: false };
        if part == last { Call::Commit(write) } else { Call::Stage(write) }
    };
    (0..=last).map(call).collect()
}

#[tokio::test]
async fn transactions_of_any_size_are_atomic_and_apply_once_despite_unknown_outcomes() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut fixture = Fixture::start(Limits::default()).await;
        let store: SharedStore = Arc::new(FaultyStore::new(fixture.store.clone(), seed));
        fixture.new_term(store.clone()).await;
        let mut expected = Vec::new();

        for byte in 1..12 {
            let pages = [0, 1, 3, PART_PAGES_MAX + 1, 2 * PART_PAGES_MAX + 9][random.random_range(0..5)];
            let mut calls = parts(u64::from(byte % 3), fixture.head("a").await.version, pages, byte);
            let commit = calls.pop().unwrap();
            for stage in calls {
                assert_eq!(fixture.call("a", stage).await, Reply::Done(()), "seed {seed}");
            }
            let new = vec![byte; pages as usize];

            let version = loop {
                match fixture.call_once("a", commit.clone()).await {
                    Reply::Committed(version) => break version,
                    Reply::Busy(()) => continue,
                    reply => assert!(matches!(reply, Reply::Unavailable(_)), "seed {seed}: {reply:?}"),
                }
                let seen = fixture.content(&fixture.head("a").await).await.unwrap();
                assert!(seen == expected || seen == new, "seed {seed}: a reader saw a part of transaction {byte}");

                if random.random() {
                    fixture.new_term(store.clone()).await;
                }
            };
            expected = new;

            assert_eq!(fixture.call("a", commit).await, Reply::Committed(version), "seed {seed}");
            assert_eq!(fixture.content(&fixture.head("a").await).await.unwrap(), expected, "seed {seed}");
            assert_eq!(
                fixture.stored_keys().await.len(),
                expected.len() + 1,
                "seed {seed}: only the pages and the head"
            );
        }
    }
}

#[tokio::test]
async fn stale_transaction_conflicts_and_a_retry_is_recognized_until_its_receipt_is_evicted() {
    let fixture = Fixture::start(Limits::default()).await;
    let [first, stale] = [100, 101].map(|client| parts(client, 0, 1, 1).remove(0));
    let committed = fixture.call("a", first.clone()).await;
    fixture.replace("a", 1, 1, 2).await;

    assert_eq!(fixture.call("a", first.clone()).await, committed);
    assert_eq!(fixture.call("a", stale).await, Reply::Conflict(()));

    for client in 2..40 {
        fixture.replace("a", client, 1, 3).await;
    }
    assert_eq!(fixture.call("a", first).await, Reply::Expired(()));
}

#[tokio::test]
async fn deposed_leader_does_not_report_its_failed_commit_as_the_changes_of_its_successor() {
    let mut fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 3, 1).await;
    let cached_version = fixture.head("a").await.version;

    fixture.new_term(fixture.store.fenced(u64::MAX)).await;
    let deposed = fixture.service.leader.lock().clone().unwrap();
    let failed = fixture.call_once("a", parts(2, cached_version, 1, 2).remove(0)).await;
    assert!(matches!(failed, Reply::Unavailable(_)), "{failed:?}");

    fixture.new_term(Arc::new(fixture.store.clone())).await;
    let committed = fixture.replace("a", 3, 3, 3).await;

    // This call has passed its read barrier before the election, and reads the head only now.
    let keys = Keys { uid: "a".to_owned(), database: "app/default".to_owned() };
    let late = deposed.sync(keys, Begin { cached_version, ..Begin::default() }).await;
    let Ok(Reply::Head(head)) = late else { panic!("{late:?}") };
    assert_eq!(Reply::Committed(head.version), committed);
    assert_eq!(head.changes.map(|changes| changes.numbers), None);
}

#[tokio::test]
async fn leader_that_resumes_its_term_does_not_overwrite_its_pending_commit() {
    let mut fixture = Fixture::start(Limits::default()).await;
    let store = Arc::new(FaultyStore::new(fixture.store.clone(), 0));
    fixture.new_term(store.clone()).await;
    fixture.replace("a", 1, 2, 1).await;
    let base = fixture.head("a").await.version;

    store.delay_next();
    let pending = parts(2, base, 2, 2).remove(0);
    assert!(matches!(fixture.call_once("a", pending.clone()).await, Reply::Unavailable(_)));
    fixture.new_term(store).await;

    assert_eq!(fixture.call("a", parts(3, base, 2, 3).remove(0)).await, Reply::Conflict(()));
    let head = fixture.head("a").await;
    assert_eq!(fixture.call("a", pending).await, Reply::Committed(head.version));
    assert_eq!(fixture.content(&head).await, Some(vec![2; 2]));
}

#[tokio::test]
async fn call_from_before_a_leader_resumed_its_term_cannot_commit() {
    let mut fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 1, 1).await;
    let base = fixture.head("a").await.version;
    let earlier = fixture.service.leader.lock().clone().unwrap();

    fixture.new_term(Arc::new(fixture.store.clone())).await;
    fixture.replace("a", 2, 1, 2).await;

    let keys = Keys { uid: "a".to_owned(), database: "app/default".to_owned() };
    let Call::Commit(write) = parts(3, base, 1, 3).remove(0) else { panic!("not a commit") };
    let late = earlier.commit(keys, "a".to_owned(), write).await;
    assert!(matches!(late, Err(StoreError::Unavailable(_))), "{late:?}");
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![2]));
}

#[tokio::test]
async fn old_version_is_readable_until_compaction_and_the_latest_one_afterwards() {
    let fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 3, 1).await;
    let old = fixture.head("a").await;
    fixture.replace("a", 1, 2, 2).await;
    let new = fixture.head("a").await;
    fixture.replace("b", 1, 1, 9).await;
    assert_eq!(fixture.content(&old).await, Some(vec![1; 3]));

    fixture.store.compact(fixture.store.revision()).await.unwrap();
    assert_eq!(fixture.content(&old).await, None);
    assert_eq!(fixture.content(&new).await, Some(vec![2; 2]));
}

#[tokio::test]
async fn staged_parts_are_discarded_by_another_transaction_or_once_abandoned() {
    let fixture = Fixture::start(Limits { total_bytes: 3 << 20, ..Limits::default() }).await;
    let [stage, commit] = parts(1, 0, 2 * PART_PAGES_MAX, 1).try_into().unwrap();
    assert_eq!(fixture.call("a", stage.clone()).await, Reply::Done(()));
    assert_eq!(fixture.call("a", parts(2, 0, 2 * PART_PAGES_MAX, 2).remove(0)).await, Reply::Done(()));
    assert_eq!(fixture.call("a", commit).await, Reply::Conflict(()));
    assert!(matches!(fixture.replace("b", 3, 2 * PART_PAGES_MAX, 3).await, Reply::Full(_)), "the parts count");

    let leader = fixture.service.leader.lock().clone().unwrap();
    assert!(maintenance::discard_abandoned(&leader).await.unwrap());
    assert!(!maintenance::discard_abandoned(&leader).await.unwrap());
    assert_eq!(fixture.stored_keys().await, [""; 0]);
    assert!(matches!(fixture.replace("b", 3, 2 * PART_PAGES_MAX, 3).await, Reply::Committed(_)));
}

#[tokio::test]
async fn quotas_reject_only_growth_and_name_their_flag() {
    let page = PAGE_BYTES as u64;
    let mut fixture = Fixture::start(Limits { namespace_bytes: 4 * page, total_bytes: 6 * page }).await;
    let assert_full =
        |reply, text| assert!(matches!(&reply, Reply::Full(message) if message.contains(text)), "{reply:?}");
    fixture.replace("a", 1, 4, 1).await;
    fixture.new_term(Arc::new(fixture.store.clone())).await;

    assert_full(fixture.replace("a", 1, 5, 2).await, "--sqlite-quota");
    assert_full(fixture.replace("b", 1, 3, 2).await, "--sqlite-total-quota");
    assert_full(
        fixture.call("b", Call::Commit(Write { size: DATABASE_BYTES_MAX + 1, ..Write::default() })).await,
        "libSQL",
    );
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![1; 4]));

    assert!(matches!(fixture.replace("a", 1, 3, 3).await, Reply::Committed(_)));
    assert!(matches!(fixture.replace("b", 1, 3, 3).await, Reply::Committed(_)));
}

#[tokio::test]
async fn version_older_than_the_history_is_readable_while_the_history_has_its_pages() {
    let fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 3, 1).await;
    let old = fixture.head("a").await;
    fixture.replace("b", 1, 1, 9).await;
    fixture.store.compact(fixture.store.revision()).await.unwrap();

    fixture.replace("a", 1, 2, 2).await;
    assert_eq!(fixture.content(&old).await, Some(vec![1; 3]));
}

#[tokio::test]
async fn transaction_is_rejected_unless_its_roll_forward_fits_beside_the_others() {
    let spare = Arc::new(AtomicU64::new(u64::MAX));
    let limit = spare.clone();
    let fixture = Fixture::with_space(move |demand| demand.bytes <= limit.load(Ordering::Relaxed)).await;
    let pages = 4 * PART_PAGES_MAX;
    fixture.replace("a", 1, pages, 1).await;
    let stored = fixture.stored_keys().await;

    spare.store(9 << 20, Ordering::Relaxed);
    assert!(matches!(fixture.replace("a", 1, pages, 2).await, Reply::Full(_)));
    assert_eq!(fixture.stored_keys().await, stored, "the staged parts are discarded at once");
    let retry = parts(1, fixture.head("a").await.version, pages, 2).pop().unwrap();
    assert!(matches!(fixture.call("a", retry).await, Reply::Full(_)));
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![1; pages as usize]));

    spare.store(11 << 20, Ordering::Relaxed);
    let [stage, commit] = parts(2, 0, 2 * PART_PAGES_MAX, 3).try_into().unwrap();
    assert_eq!(fixture.call("b", stage).await, Reply::Done(()));
    assert!(matches!(fixture.replace("a", 1, pages, 2).await, Reply::Full(_)));
    assert!(matches!(fixture.call("b", commit).await, Reply::Committed(_)));
    assert!(matches!(fixture.replace("a", 1, pages, 2).await, Reply::Committed(_)));
}

#[tokio::test]
async fn reserves_are_only_for_small_rewrites_and_transactions_that_free_more_than_they_write() {
    let has_spare = Arc::new(AtomicU64::new(1));
    let flag = has_spare.clone();
    let fixture = Fixture::with_space(move |demand| demand.may_overdraw || flag.load(Ordering::Relaxed) > 0).await;
    fixture.replace("a", 1, 6 * PART_PAGES_MAX, 1).await;
    has_spare.store(0, Ordering::Relaxed);

    let steps = [(6 * PART_PAGES_MAX, false), (5 * PART_PAGES_MAX, false), (2 * PART_PAGES_MAX, true)];
    for (pages, is_admitted) in steps.into_iter().chain([(3, true), (3, true), (4, false), (0, true)]) {
        let reply = fixture.replace("a", 1, pages, 2).await;
        assert_eq!(matches!(reply, Reply::Committed(_)), is_admitted, "{pages} pages: {reply:?}");
    }
}

/// Commits 1 page, and then 4 parts of which the disks take only 2 out of the journal. Returns the suspended commit, and the
/// number of writes that the disks still admit.
async fn suspend_commit() -> (Fixture, Call, Arc<AtomicU64>) {
    let admissions = Arc::new(AtomicU64::new(1 + 4 + 2));
    let left = admissions.clone();
    let take = move |_| left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
    let mut fixture = Fixture::with_space(take).await;
    fixture.replace("a", 1, 1, 1).await;

    let mut calls = parts(2, fixture.head("a").await.version, 4 * PART_PAGES_MAX, 2);
    let commit = calls.pop().unwrap();
    for stage in calls {
        assert_eq!(fixture.call("a", stage).await, Reply::Done(()));
    }
    for _ in 0..2 {
        let reply = loop {
            match fixture.call_once("a", commit.clone()).await {
                Reply::Busy(()) => {}
                reply => break reply,
            }
        };
        assert!(matches!(reply, Reply::Unavailable(_)), "{reply:?}");
        fixture.new_term(Arc::new(fixture.store.clone())).await;
    }
    (fixture, commit, admissions)
}

#[tokio::test]
async fn suspended_commit_leaves_the_old_version_readable_and_finishes_once_there_is_space() {
    let (fixture, commit, admissions) = suspend_commit().await;
    let leader = fixture.service.leader.lock().clone().unwrap();
    for _ in 0..2 {
        assert!(maintenance::discard_abandoned(&leader).await.unwrap());
    }
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![1]));
    assert!(matches!(fixture.replace("a", 3, 1, 3).await, Reply::Full(_)));

    admissions.store(u64::MAX, Ordering::Relaxed);
    assert!(matches!(fixture.call("a", commit).await, Reply::Committed(_)));
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![2; 4 * PART_PAGES_MAX as usize]));
}

#[tokio::test]
async fn database_with_a_suspended_commit_can_be_deleted_without_space() {
    let (fixture, commit, _) = suspend_commit().await;
    assert!(matches!(fixture.call("a", Call::Lock(Begin::default())).await, Reply::Head(_)));
    assert!(matches!(fixture.replace("a", 3, 0, 0).await, Reply::Committed(_)));

    assert_eq!(fixture.stored_keys().await.len(), 1, "only the head");
    assert_eq!(fixture.call("a", commit).await, Reply::Conflict(()));
}

#[tokio::test]
async fn deleting_a_namespace_deletes_only_its_databases() {
    let fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 1, 1).await;
    let kept = fixture.stored_keys().await;
    fixture.replace("b", 1, 300, 2).await;
    fixture.call("b", parts(2, fixture.head("b").await.version, 400, 3).remove(0)).await;

    let mut changes =
        fixture.store.watch(WatchRequest { range: KeyRange::prefix(PREFIX), start_revision: None }).unwrap();
    fixture.apply(Op::DeleteRange { range: KeyRange::key(format!("{NAMESPACES}b")) }).await;
    while fixture.stored_keys().await != kept {
        tokio::time::timeout(Duration::from_secs(60), changes.next()).await.expect("the deletion makes progress");
    }
}

#[tokio::test]
async fn commit_writes_only_its_pages_and_the_head_and_nothing_in_plaintext() {
    let fixture = Fixture::start(Limits::default()).await;
    fixture.replace("a", 1, 600, 1).await;
    let head = fixture.head("a").await;
    let pages = vec![Page { number: 300, data: vec![b'x'; PAGE_BYTES].into() }];
    let write = Write { base_version: head.version, size: head.size, pages, ..Write::default() };
    fixture.call("a", Call::Commit(write)).await;

    let stored = fixture.store.range(RangeRequest::new(KeyRange::prefix(PREFIX))).await.unwrap().kvs;
    assert_eq!(stored.iter().filter(|kv| kv.mod_revision > head.version).count(), 2);
    assert!(stored.iter().all(|kv| !kv.value.windows(8).any(|bytes| bytes == b"xxxxxxxx")));
}

#[tokio::test]
async fn large_import_writes_each_page_only_to_the_log_and_to_its_key() {
    let fixture = Fixture::start(Limits::default()).await;
    let pages = 4 * PART_PAGES_MAX;
    assert!(matches!(fixture.replace("a", 1, pages, 1).await, Reply::Committed(_)));

    let copies = fixture.store.keyspace().database().written_bytes() / (u64::from(pages) * PAGE_BYTES as u64);
    assert_eq!(copies, 2);
}

#[tokio::test]
async fn sample_of_layout_1_keeps_its_pages_and_completes_its_journal() {
    let mut fixture = Fixture::start(Limits::default()).await;
    let put = |line: &str| {
        let (key, value) = line.split_once(' ').unwrap();
        Op::Put { key: key.to_owned().into(), value: hex::decode(value).unwrap().into(), lease: 0 }
    };
    fixture.store.txn(Txn { success: LAYOUT_SAMPLE.lines().map(put).collect(), ..Txn::default() }).await.unwrap();
    fixture.new_term(Arc::new(fixture.store.clone())).await;
    assert_eq!(fixture.content(&fixture.head("a").await).await, Some(vec![1]));

    let Reply::Head(head) = fixture.call("a", Call::Lock(Begin::default())).await else { panic!("not a head") };
    assert_eq!(fixture.content(&head).await, Some(vec![1, 2]));
}

#[tokio::test]
async fn backup_from_any_step_of_a_large_commit_has_one_version() {
    let fixture = Fixture::start(Limits::default()).await;
    let live = &fixture.service.parts.replica;
    let copy_dir = tempfile::tempdir().unwrap();
    let keyspace = storage::Keyspace::open(storage::open_database(copy_dir.path(), &[]).unwrap()).unwrap();
    let copy = Replica { keyspace, cipher: live.cipher.clone() };

    let mut old = Vec::new();
    for (byte, pages) in [(1, PART_PAGES_MAX + 1), (2, 2 * PART_PAGES_MAX + 1), (3, 1), (4, 0)] {
        let before = live.keyspace.revision();
        let Reply::Committed(version) = fixture.replace("a", 1, pages, byte).await else { panic!("not committed") };
        let new = vec![byte; pages as usize];

        // Each revision of the commit is copied in turn, and exported.
        for revision in before + 1..=version {
            let range = KeyRange::prefix(PREFIX);
            let kvs =
                live.keyspace.range(&RangeRequest { revision: Some(revision), ..RangeRequest::new(range.clone()) });
            let puts = kvs.unwrap().kvs.into_iter().map(|kv| Op::Put { key: kv.key, value: kv.value, lease: 0 });
            let mut session = copy.keyspace.session();
            // Together they would exceed the size limit of a transaction.
            for operation in std::iter::once(Op::DeleteRange { range }).chain(puts) {
                let txn = Txn { success: vec![operation], ..Txn::default() };
                session.apply(&storage::Command::Txn(txn)).unwrap();
            }
            session.commit_synced().unwrap();

            let size = backup::databases(&copy, "a").unwrap().get("app/default").copied().unwrap_or(0);
            let mut content = vec![0; page_count(size) as usize];
            let write = |offset: u64, data: &[u8]| {
                content[offset as usize / PAGE_BYTES] = data[0];
                Ok::<_, StoreError>(())
            };
            backup::export(&copy, "a", "app/default", write).unwrap();

            assert!(content == old || content == new, "a part of transaction {byte}");
            old = content;
        }
        assert_eq!(old, new);
    }
}

mod fuzz {
    use super::*;

    #[test]
    fn requests() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let fixture = runtime.block_on(Fixture::start(Limits { total_bytes: 1 << 20, ..Limits::default() }));
        let transaction = TransactionId { client: 1, sequence: 1 };
        let calls = [
            parts(1, 0, 2, 1).remove(0),
            Call::Stage(Write { size: 1 << 19, ..Write::default() }),
            Call::Read(Read { version: 1, first: u32::MAX - 1, count: 1 }),
            Call::Sync(Begin { transaction, cached_version: 3, wants_lease: true, wants_exclusive_lease: true }),
            Call::Unlock(transaction),
            Call::List(()),
        ];
        let encode =
            |call| Request { database: "a/b".to_owned(), call: Some(call), ..Request::default() }.encode_to_vec();

        fuzzer::Fuzzer::new("sqlite-requests", calls.map(encode)).iterations(500).run(|input| {
            let request = Request::decode(input).map_err(|error| error.to_string())?;
            // It would wait for the previous input's lock.
            if matches!(request.call, Some(Call::Lock(_))) {
                return Ok(());
            }

            let request = Request { namespace: "a".to_owned(), namespace_uid: "a".to_owned(), ..request };
            match runtime.block_on(fixture.service.execute(request)) {
                Reply::Rejected(message) | Reply::Full(message) => Err(message),
                Reply::Unavailable(message) => {
                    assert!(!message.contains("panic"), "{message}");
                    Ok(())
                }
                _ => Ok(()),
            }
        });
    }
}
