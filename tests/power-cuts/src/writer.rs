//! The writer process: opens the store, reports the recovered state, then writes until stdin closes or the store fails.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use raft::{GuardOptions, Limits, NoPeers, Options, RaftStore, Server};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use storage::{DataDir, KeyRange, KeyValue, Op as StoreOp, RangeRequest, Store, StoreError, Txn};

use crate::protocol::{KeyState, Message, Op, WriterConfig, digest, lease_of, value, writer_of_key, writer_of_lease};

/// A TTL long enough that no lease expires during a run.
const LEASE_TTL: Duration = Duration::from_secs(1_000_000);
/// A retention long enough that only the writers trigger compaction.
const HISTORY: Duration = Duration::from_secs(1_000_000);
/// The number of keys of each kind per writer.
const KEYS: u64 = 25;
/// The key with lazy durability.
const LAZY_KEY: &str = "lazy";
/// The time until it is synced, unless another write does that.
const LAZY_DELAY: Duration = Duration::from_millis(5);

/// Why the writer process failed.
#[derive(Debug, thiserror::Error)]
pub enum WriterError {
    /// The data directory could not be opened.
    #[error(transparent)]
    DataDir(#[from] storage::DataDirError),
    /// The store could not be opened, or failed later.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The async runtime failed.
    #[error("failed to start the async runtime: {0}")]
    Runtime(#[from] io::Error),
}

/// Runs the workload until stdin closes.
///
/// # Errors
/// Fails if the store cannot be opened or fails later.
pub fn run(config: &WriterConfig) -> Result<(), WriterError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(serve(config));
    // The threads of a failed store may never exit. After a clean close, wait for them: one may still be dropping the
    // database, which aborts if the process is exiting.
    if result.is_err() {
        runtime.shutdown_background();
    }
    result
}

async fn serve(config: &WriterConfig) -> Result<(), WriterError> {
    let dir = DataDir::open(&config.dir)?;
    let options = Options {
        id: 1,
        cluster: "power-cuts".to_owned(),
        server: Server::default(),
        connect: Arc::new(NoPeers),
        bootstrap: true,
        promotes_learners: true,
        guard: GuardOptions::default(),
    };

    let limits = Limits {
        entries_per_snapshot: config.log.0,
        retained_entries: config.log.1,
        history: HISTORY,
        revisions: u64::MAX,
        lazy_prefixes: &[(LAZY_KEY, LAZY_DELAY)],
        ..Limits::DEFAULT
    };
    let store = RaftStore::open_with_limits(&dir.database(), options, limits).await?;
    let (keys, leases) = report_state(&store, config).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers: Vec<_> = (0..config.writers)
        .map(|number| {
            let is_own = |key: &String| writer_of_key(key) == Some(number);
            let writer = Writer {
                number,
                start: config.start,
                random: StdRng::seed_from_u64(config.seed ^ (config.start << 16) ^ number),
                keys: keys.iter().filter(|(key, _)| is_own(key)).map(|(key, lease)| (key.clone(), *lease)).collect(),
                leases: leases.iter().copied().filter(|id| writer_of_lease(*id) == Some(number)).collect(),
                requests: 0,
                store: store.clone(),
            };
            tokio::spawn(writer.write_until(stop.clone()))
        })
        .collect();
    writers.extend(config.has_lazy_writer.then(|| tokio::spawn(write_lazily(store.clone(), stop.clone()))));

    let end = tokio::task::spawn_blocking(|| io::stdin().read_to_end(&mut Vec::new()));
    tokio::select! {
        error = store.failed() => return Err(error.into()),
        // A read error on stdin counts as EOF.
        _ = end => {}
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.map_err(io::Error::other)?;
    }
    store.close().await;
    Message::Closed.emit();
    Ok(())
}

/// Overwrites the lazy key until the store fails, which [`serve`] reports.
async fn write_lazily(store: RaftStore, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let success = vec![StoreOp::Put { key: LAZY_KEY.into(), value: vec![b'x'; 500].into(), lease: 0 }];
        let Ok(response) = store.txn(Txn { success, ..Txn::default() }).await else { return };
        Message::LazyAcknowledged(response.revision).emit();
        // Lazy writes do not wait for the disk, so they would crowd out the others.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Reports the recovered state. Returns the keys with their lease IDs, and all lease IDs.
async fn report_state(
    store: &RaftStore,
    config: &WriterConfig,
) -> Result<(BTreeMap<String, i64>, Vec<i64>), StoreError> {
    let all = store.range(RangeRequest::new(KeyRange::all())).await?;
    let progress = store.progress();
    let compacted = store.compacted_revision();
    let committed = progress.committed;
    let applied = progress.applied;
    Message::Opened { revision: all.revision, compacted, committed, applied }.emit();
    for kv in &all.kvs {
        let message = if kv.key == LAZY_KEY { Message::LazyKey(kv.mod_revision) } else { Message::Key(key_state(kv)) };
        message.emit();
    }

    let leases: Vec<i64> = store.keyspace().leases()?.into_iter().map(|lease| lease.id).collect();
    for id in &leases {
        Message::Lease(*id).emit();
    }

    let revision = StdRng::seed_from_u64(config.seed ^ config.start).random_range(compacted.max(1)..=all.revision);
    let past = store.range(RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::all()) }).await?;
    Message::PastKeys { revision, keys: past.kvs.iter().filter(|kv| kv.key != LAZY_KEY).map(key_state).collect() }
        .emit();
    Message::Ready.emit();
    let key = |kv: &KeyValue| (String::from_utf8_lossy(&kv.key).into_owned(), kv.lease);
    Ok((all.kvs.iter().map(key).collect(), leases))
}

fn key_state(kv: &KeyValue) -> KeyState {
    KeyState {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        digest: digest(&kv.value),
        lease: kv.lease,
        revision: kv.mod_revision,
        version: kv.version,
    }
}

/// A client that sends one operation at a time.
struct Writer {
    number: u64,
    start: u64,
    random: StdRng,
    /// The writer's existing keys, with their lease IDs.
    keys: BTreeMap<String, i64>,
    leases: Vec<i64>,
    requests: u64,
    store: RaftStore,
}

impl Writer {
    async fn write_until(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let writer = self.number;
            let op = self.choose();
            Message::Request { writer, op: op.clone() }.emit();

            match self.execute(&op).await {
                Ok(revision) => {
                    Message::Acknowledged { writer, revision }.emit();
                    self.record(&op);
                }
                Err(error) => {
                    // The outcome is indeterminate, so this writer cannot continue.
                    Message::Failed { writer, error: error.to_string() }.emit();
                    return;
                }
            }
        }
    }

    fn choose(&mut self) -> Op {
        self.requests += 1;
        let stamp = self.start << 24 | self.requests;
        let random = &mut self.random;
        let mut key = |kind: char| format!("w{}/{kind}{:02}", self.number, random.random_range(0..KEYS));
        let plain = key('k');
        let leased = key('l');
        let pair = key('p');
        let lease = (!self.leases.is_empty()).then(|| self.leases[random.random_range(0..self.leases.len())]);
        let put = |keys, size, lease| Op::Put { keys, stamp, size, lease };
        match (random.random_range(0..100), lease) {
            (0..=9, _) => put(vec![plain], random.random_range(10_000..60_000), 0),
            (10..=24, _) => put(vec![format!("{pair}a"), format!("{pair}b")], 50, 0),
            (25..=31, Some(id)) => put(vec![leased], 50, id),
            (32..=33, Some(id)) => Op::Revoke { id },
            (34..=37, _) => Op::Grant { id: lease_of(self.number, stamp) },
            (38..=47, _) if self.keys.contains_key(&plain) => Op::Delete { key: plain },
            (48..=50, _) if self.number == 0 && self.store.revision() > self.store.compacted_revision() + 20 => {
                Op::Compact { revision: self.store.revision() - 10 }
            }
            _ => put(vec![plain], random.random_range(1..500), 0),
        }
    }

    async fn execute(&self, op: &Op) -> Result<Option<u64>, StoreError> {
        let ops = match op {
            Op::Put { keys, stamp, size, lease } => {
                let put = |key: &String| StoreOp::Put {
                    key: key.clone().into(),
                    value: value(key, *stamp, *size).into(),
                    lease: *lease,
                };
                keys.iter().map(put).collect()
            }
            Op::Delete { key } => vec![StoreOp::DeleteRange { range: KeyRange::key(key.clone()) }],
            Op::Grant { id } => return self.store.lease_grant_with_id(*id, LEASE_TTL).await.map(|_| None),
            Op::Revoke { id } => return self.store.lease_revoke(*id).await.map(|()| None),
            Op::Compact { revision } => return self.store.compact(*revision).await.map(|()| None),
        };
        self.store.txn(Txn { success: ops, ..Txn::default() }).await.map(|response| Some(response.revision))
    }

    fn record(&mut self, op: &Op) {
        match op {
            Op::Put { keys, lease, .. } => self.keys.extend(keys.iter().map(|key| (key.clone(), *lease))),
            Op::Delete { key } => {
                self.keys.remove(key);
            }
            Op::Grant { id } => self.leases.push(*id),
            Op::Revoke { id } => {
                self.leases.retain(|lease| lease != id);
                self.keys.retain(|_, lease| lease != id);
            }
            Op::Compact { .. } => {}
        }
    }
}
