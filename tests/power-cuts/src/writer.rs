//! The process that has the store: says what it finds, then writes until it is told to end or cannot go on.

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
use rand::{Rng, SeedableRng, rngs::StdRng};
use storage::{DataDir, KeyRange, KeyValue, Op as StoreOp, RangeRequest, Store, StoreError, Txn};

use crate::words::{Found, Op, Orders, Said, digest, lease_of, value, writer_of_key, writer_of_lease};

/// Longer than any run.
const LEASE: Duration = Duration::from_secs(1_000_000);
/// Versions stay readable until a writer asks for a compaction.
const HISTORY: Duration = Duration::from_secs(1_000_000);
/// The keys of a writer, of each kind.
const KEYS: u64 = 25;

/// Why the process ends.
#[derive(Debug, thiserror::Error)]
pub enum WriterError {
    /// The folder.
    #[error(transparent)]
    DataDir(#[from] storage::DataDirError),
    /// The store.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The async runtime.
    #[error("cannot start the async runtime: {0}")]
    Runtime(#[from] io::Error),
}

/// Does what it is told until its standard input ends.
///
/// # Errors
/// When the store cannot be opened, or fails.
pub fn run(orders: &Orders) -> Result<(), WriterError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(serve(orders));
    // The threads of a store that failed may never end. Those of one that closed are waited for: one of them may be dropping the
    // database, which aborts in a process that is ending.
    if result.is_err() {
        runtime.shutdown_background();
    }
    result
}

async fn serve(orders: &Orders) -> Result<(), WriterError> {
    let folder = DataDir::open(&orders.folder)?;
    let options = Options {
        id: 1,
        cluster: "power-cuts".to_owned(),
        server: Server::default(),
        connect: Arc::new(NoPeers),
        bootstrap: true,
        guard: GuardOptions::default(),
    };
    let limits = Limits {
        entries_per_snapshot: orders.log.0,
        retained_entries: orders.log.1,
        history: HISTORY,
        revisions: u64::MAX,
    };
    let store = RaftStore::open_with_limits(&folder.database(), options, limits).await?;
    let (keys, leases) = tell(&store, orders).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..orders.writers)
        .map(|number| {
            let mine = |key: &String| writer_of_key(key) == Some(number);
            let writer = Writer {
                number,
                start: orders.start,
                random: StdRng::seed_from_u64(orders.seed ^ (orders.start << 16) ^ number),
                keys: keys.iter().filter(|(key, _)| mine(key)).map(|(key, lease)| (key.clone(), *lease)).collect(),
                leases: leases.iter().copied().filter(|id| writer_of_lease(*id) == Some(number)).collect(),
                asked: 0,
                store: store.clone(),
            };
            tokio::spawn(writer.write_until(stop.clone()))
        })
        .collect();
    let end = tokio::task::spawn_blocking(|| io::stdin().read_to_end(&mut Vec::new()));
    tokio::select! {
        error = store.failed() => return Err(error.into()),
        // Its standard input cannot be read any more: it has ended.
        _ = end => {}
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.map_err(io::Error::other)?;
    }
    store.close().await;
    Said::Closed.say();
    Ok(())
}

/// Says what the store holds; returns its keys, with their leases, and all leases.
async fn tell(store: &RaftStore, orders: &Orders) -> Result<(BTreeMap<String, i64>, Vec<i64>), StoreError> {
    let all = store.range(RangeRequest::new(KeyRange::all())).await?;
    let (progress, compacted) = (store.progress(), store.compacted_revision());
    let (committed, applied) = (progress.committed, progress.applied);
    Said::Opened { revision: all.revision, compacted, committed, applied }.say();
    for kv in &all.kvs {
        Said::Holds(found(kv)).say();
    }
    let leases: Vec<i64> = store.keyspace().leases()?.into_iter().map(|lease| lease.id).collect();
    for id in &leases {
        Said::HoldsLease(*id).say();
    }
    let revision = StdRng::seed_from_u64(orders.seed ^ orders.start).random_range(compacted.max(1)..=all.revision);
    let past = store.range(RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::all()) }).await?;
    Said::Held { revision, keys: past.kvs.iter().map(found).collect() }.say();
    Said::Ready.say();
    let key = |kv: &KeyValue| (String::from_utf8_lossy(&kv.key).into_owned(), kv.lease);
    Ok((all.kvs.iter().map(key).collect(), leases))
}

fn found(kv: &KeyValue) -> Found {
    Found {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        digest: digest(&kv.value),
        lease: kv.lease,
        revision: kv.mod_revision,
        version: kv.version,
    }
}

/// One of those who write, one change after the other.
struct Writer {
    number: u64,
    start: u64,
    random: StdRng,
    /// Its keys that are there, with their leases.
    keys: BTreeMap<String, i64>,
    leases: Vec<i64>,
    asked: u64,
    store: RaftStore,
}

impl Writer {
    async fn write_until(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let (writer, op) = (self.number, self.choose());
            Said::Asks { writer, op: op.clone() }.say();
            match self.ask(&op).await {
                Ok(revision) => {
                    Said::Acknowledged { writer, revision }.say();
                    self.note(&op);
                }
                Err(error) => {
                    // What came of it is not known here.
                    Said::Failed { writer, error: error.to_string() }.say();
                    return;
                }
            }
        }
    }

    fn choose(&mut self) -> Op {
        self.asked += 1;
        let stamp = self.start << 24 | self.asked;
        let random = &mut self.random;
        let mut key = |kind: char| format!("w{}/{kind}{:02}", self.number, random.random_range(0..KEYS));
        let (plain, leased, pair) = (key('k'), key('l'), key('p'));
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

    async fn ask(&self, op: &Op) -> Result<Option<u64>, StoreError> {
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
            Op::Grant { id } => return self.store.lease_grant_with_id(*id, LEASE).await.map(|_| None),
            Op::Revoke { id } => return self.store.lease_revoke(*id).await.map(|()| None),
            Op::Compact { revision } => return self.store.compact(*revision).await.map(|()| None),
        };
        self.store.txn(Txn { success: ops, ..Txn::default() }).await.map(|response| Some(response.revision))
    }

    fn note(&mut self, op: &Op) {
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
