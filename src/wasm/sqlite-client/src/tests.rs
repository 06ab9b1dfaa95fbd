//! Real SQLite on a real page store, through a transport that can lose messages.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use component_base::OsEntropy;
use futures::FutureExt;
use guest_data::{Namespaces, Replica};
use guest_data_client::Dispatch;
use parking_lot::Mutex;
use prost::Message;
use raft::RaftStore;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use rusqlite::{ErrorCode, types::Value};
use sqlite_proto::{Call, Reply, Request};
use sqlite_store::{Limits, Parts, Service, Term};
use storage::{Op, Store, Txn};
use tokio::{
    runtime::{Handle, Runtime},
    sync::Semaphore,
    task::JoinHandle,
};

use super::*;

mod groups;

const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    store: RaftStore,
    service: Arc<Service>,
    leading: Mutex<Option<JoinHandle<()>>>,
    runtime: Runtime,
    _dir: tempfile::TempDir,
}

/// The fate of a message.
enum Delivery {
    Normal,
    LoseRequest,
    LoseResponse,
    /// The request waits for a permit.
    HoldRequest(Arc<Semaphore>),
    HoldResponse(Arc<Semaphore>),
}

impl Cluster {
    fn start(limits: Limits) -> Self {
        let runtime = Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let store = runtime.block_on(faulty_store::open_single_member(dir.path(), 0));
        let namespace = Op::Put { key: "/namespaces/a".into(), value: "{}".into(), lease: 0 };
        runtime.block_on(store.txn(Txn { success: vec![namespace], ..Txn::default() })).unwrap();

        let service = Service::new(Parts {
            replica: Replica { keyspace: store.keyspace().clone(), cipher: None },
            namespaces: Namespaces { store: Arc::new(store.clone()), prefix: "/namespaces/".to_owned() },
            limits,
            disks: Default::default(),
            metrics: Default::default(),
        });
        let cluster = Self { store, service, leading: Mutex::default(), runtime, _dir: dir };
        cluster.elect(Duration::ZERO);
        cluster
    }

    /// Starts a leadership, which has none of the previous one's locks and leases.
    fn elect(&self, inherited_leases: Duration) {
        let mut leading = self.leading.lock();
        if let Some(previous) = leading.take() {
            previous.abort();
            assert!(self.runtime.block_on(previous).is_err());
        }

        let term = Term { inherited_leases, ..Term::standalone(Arc::new(self.store.clone())) };
        let service = self.service.clone();
        *leading = Some(self.runtime.spawn(async move { service.lead(term).await }));
    }

    /// Returns the handle of a further node.
    fn node(&self) -> Arc<Database> {
        self.node_with(|_| Delivery::Normal)
    }

    fn node_with(&self, deliver: impl Fn(&Call) -> Delivery + Send + Sync + 'static) -> Arc<Database> {
        let service = self.service.clone();
        let transport = move |request: Bytes| {
            let service = service.clone();
            let request = Request { namespace_uid: "uid".to_owned(), ..Request::decode(request).unwrap() };
            let delivery = deliver(request.call.as_ref().unwrap());
            async move {
                let lost = Reply::Unavailable("lost".to_owned());
                match delivery {
                    Delivery::Normal => (service.execute(request).await, Dispatch::Sent),
                    Delivery::LoseRequest => (lost, Dispatch::Sent),
                    Delivery::LoseResponse => service.execute(request).map(|_| (lost, Dispatch::Sent)).await,
                    Delivery::HoldRequest(gate) => {
                        gate.acquire().await.unwrap().forget();
                        (service.execute(request).await, Dispatch::Sent)
                    }
                    Delivery::HoldResponse(gate) => {
                        let reply = service.execute(request).await;
                        gate.acquire().await.unwrap().forget();
                        (reply, Dispatch::Sent)
                    }
                }
            }
            .boxed()
        };
        Database::leased(Arc::new(transport), "a", "app/default", &OsEntropy)
    }

    fn connect(&self, database: &Arc<Database>) -> Guest {
        // Other tests of this process need the hooks, which cannot be installed after the first connection.
        crate::initialize();
        Guest {
            connection: Connection::open().unwrap(),
            database: database.clone(),
            runtime: self.runtime.handle().clone(),
        }
    }
}

type Rows = Vec<Vec<Value>>;

#[derive(Debug, PartialEq)]
enum Failure {
    Sqlite(Option<ErrorCode>),
    Cluster(Error),
}

struct Guest {
    connection: Connection,
    database: Arc<Database>,
    runtime: Handle,
}

impl Guest {
    /// Runs a statement on a snapshot if possible, and otherwise under the write lock.
    fn try_run(&self, sql: &str) -> Result<Rows, Failure> {
        if self.connection.is_autocommit() {
            self.begin(Access::Read(self.runtime.block_on(self.database.snapshot()).map_err(Failure::Cluster)?));
            match self.step(sql) {
                Err(Failure::Sqlite(Some(ErrorCode::DatabaseBusy))) => {}
                result => return result,
            }
        }

        if !self.connection.is_locked() {
            self.begin(Access::Write(
                self.runtime.block_on(self.database.lock(LOCK_TIMEOUT)).map_err(Failure::Cluster)?,
            ));
        }
        self.step(sql)
    }

    fn begin(&self, access: Access) {
        self.connection.begin(access, self.runtime.clone());
    }

    fn step(&self, sql: &str) -> Result<Rows, Failure> {
        let result = query(&self.connection, sql);
        self.connection.release();
        let cause = self.connection.take_error();
        result.map_err(|error| cause.map_or(error, Failure::Cluster))
    }

    fn run(&self, sql: &str) -> Rows {
        self.try_run(sql).unwrap_or_else(|error| panic!("{sql}: {error:?}"))
    }

    fn number(&self, sql: &str) -> i64 {
        let Value::Integer(number) = self.run(sql)[0][0] else { panic!("{sql}: not an integer") };
        number
    }

    fn assert_intact(&self) {
        assert_eq!(self.run("PRAGMA integrity_check"), [[Value::Text("ok".to_owned())]]);
    }
}

fn query(connection: &rusqlite::Connection, sql: &str) -> Result<Rows, Failure> {
    let run = || -> rusqlite::Result<Rows> {
        let mut statement = connection.prepare(sql)?;
        let columns = statement.column_count();
        statement.query_map([], |row| (0..columns).map(|column| row.get(column)).collect())?.collect()
    };
    run().map_err(|error| Failure::Sqlite(error.sqlite_error_code()))
}

fn random_statement(random: &mut StdRng) -> String {
    let key = random.random_range(0..40);
    let size = [10, 3000, 20_000, 700_000][random.random_range(0..4)];
    match random.random_range(0..12) {
        0..=2 => format!("INSERT INTO t VALUES ({key}, printf('%.{size}c', char({})))", 65 + key),
        3 => format!("UPDATE t SET v = v || '{key}' WHERE k % 3 = {}", key % 3),
        4 => format!("DELETE FROM t WHERE k BETWEEN {key} AND {key} + 8"),
        5 => "SAVEPOINT s".to_owned(),
        6 => "ROLLBACK TO s".to_owned(),
        7 => "VACUUM".to_owned(),
        8 => "CREATE INDEX i ON t (length(v))".to_owned(),
        9 => "DROP INDEX i".to_owned(),
        _ => "SELECT k, length(v), substr(v, -9) FROM t ORDER BY k".to_owned(),
    }
}

#[test]
fn connections_on_several_nodes_behave_like_one_local_database() {
    let settings = [
        ["page_size = 4096", "auto_vacuum = NONE", "journal_mode = DELETE"],
        ["page_size = 1024", "auto_vacuum = FULL", "journal_mode = PERSIST"],
        ["page_size = 65536", "synchronous = OFF", "journal_mode = MEMORY"],
        ["cache_size = 5", "auto_vacuum = FULL", "journal_mode = TRUNCATE"],
    ];
    for (seed, pragmas) in (0..).zip(settings) {
        let mut random = StdRng::seed_from_u64(seed);
        let cluster = Cluster::start(Limits::default());
        let nodes = [cluster.node(), cluster.node()];
        let guests = [&nodes[0], &nodes[0], &nodes[1]].map(|node| cluster.connect(node));
        crate::initialize();
        let model = rusqlite::Connection::open_in_memory().unwrap();
        let compare =
            |guest: &Guest, sql: &str| assert_eq!(guest.try_run(sql), query(&model, sql), "seed {seed}: {sql}");

        for guest in &guests {
            pragmas.iter().for_each(|pragma| drop(guest.run(&format!("PRAGMA {pragma}"))));
        }
        compare(&guests[0], "CREATE TABLE t (k INTEGER PRIMARY KEY, v TEXT)");
        for _ in 0..40 {
            let guest = &guests[random.random_range(0..guests.len())];
            // A statement is prepared against the connection's cached schema, which this refreshes.
            compare(guest, "SELECT count(*) FROM t");
            if random.random() {
                compare(guest, "BEGIN");
            }
            for _ in 0..random.random_range(1..5) {
                compare(guest, &random_statement(&mut random));
            }
            compare(guest, if random.random_ratio(3, 4) { "COMMIT" } else { "ROLLBACK" });
        }

        let fresh = cluster.connect(&cluster.node());
        compare(&fresh, "SELECT * FROM t");
        fresh.assert_intact();
    }
}

#[test]
fn concurrent_increments_apply_once_and_reads_are_never_stale_although_messages_are_lost() {
    const ROUNDS: usize = 25;
    let cluster = Cluster::start(Limits::default());
    cluster.connect(&cluster.node()).run("CREATE TABLE t AS SELECT 0 AS n");
    // The highest value that any connection has committed or read.
    let visible = AtomicUsize::new(0);
    let observe = |guest: &Guest| {
        let before = visible.load(Ordering::SeqCst);
        let read = usize::try_from(guest.number("SELECT n FROM t")).unwrap();
        assert!(read >= before, "read {read} after {before} was visible");
        read
    };

    std::thread::scope(|scope| {
        for seed in 0..3 {
            let random = Mutex::new(StdRng::seed_from_u64(seed));
            let node = cluster.node_with(move |call| match random.lock().random_range(0..16) {
                // A lost unlock only makes the test wait for the lock to expire.
                _ if matches!(call, Call::Unlock(_)) => Delivery::Normal,
                0 => Delivery::LoseRequest,
                1 => Delivery::LoseResponse,
                _ => Delivery::Normal,
            });
            for guest in [(); 2].map(|()| cluster.connect(&node)) {
                let visible = &visible;
                scope.spawn(move || {
                    let mut committed = 0;
                    while committed < ROUNDS {
                        guest.run("BEGIN");
                        let next = observe(&guest) + 1;
                        guest.run(&format!("UPDATE t SET n = {next}"));
                        match guest.try_run("COMMIT") {
                            Ok(_) => committed += 1,
                            // The lock can expire on a busy host.
                            Err(Failure::Cluster(Error::Conflict)) => continue,
                            Err(error) => panic!("{error:?}"),
                        }

                        visible.fetch_max(next, Ordering::SeqCst);
                        visible.fetch_max(observe(&guest), Ordering::SeqCst);
                    }
                });
            }
        }
    });
    assert_eq!(observe(&cluster.connect(&cluster.node())), 6 * ROUNDS);
}

#[test]
fn read_under_a_lease_sees_a_commit_from_another_node() {
    let cluster = Cluster::start(Limits::default());
    let reader = cluster.connect(&cluster.node());
    let writer = cluster.connect(&cluster.node());
    let lock = cluster.runtime.block_on(writer.database.lock(LOCK_TIMEOUT)).unwrap();
    writer.begin(Access::Write(lock));
    writer.step("BEGIN").unwrap();
    writer.step("PRAGMA user_version = 1").unwrap();

    assert_eq!(reader.number("PRAGMA user_version"), 0);
    writer.step("COMMIT").unwrap();
    assert_eq!(reader.number("PRAGMA user_version"), 1);
}

#[test]
fn sparse_reads_need_no_sync_and_see_a_commit_from_another_node() {
    let cluster = Cluster::start(Limits::default());
    let syncs = Arc::new(AtomicUsize::new(0));
    let counter = syncs.clone();
    let reader = cluster.connect(&cluster.node_with(move |call| {
        counter.fetch_add(usize::from(matches!(call, Call::Sync(_))), Ordering::Relaxed);
        Delivery::Normal
    }));

    // The pause outlasts a short lease.
    let is_leased = (0..1000).any(|_| {
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(reader.number("PRAGMA user_version"), 0);
        syncs.swap(0, Ordering::Relaxed) == 0
    });
    assert!(is_leased);

    cluster.connect(&cluster.node()).run("PRAGMA user_version = 1");
    assert_eq!(reader.number("PRAGMA user_version"), 1);
}

#[test]
fn transaction_that_lost_its_lock_is_rolled_back_and_its_connection_stays_usable() {
    let cluster = Cluster::start(Limits::default());
    let cut_off =
        cluster.node_with(|call| if matches!(call, Call::Renew(_)) { Delivery::LoseRequest } else { Delivery::Normal });
    let loser = cluster.connect(&cut_off);
    let winner = cluster.connect(&cluster.node());
    winner.run("CREATE TABLE t (who TEXT)");

    loser.run("BEGIN");
    loser.run("INSERT INTO t VALUES ('loser')");
    winner.run("INSERT INTO t VALUES ('winner')");
    assert_eq!(loser.try_run("COMMIT"), Err(Failure::Cluster(Error::Conflict)));

    assert!(loser.connection.is_autocommit());
    assert_eq!(loser.run("SELECT who FROM t"), [[Value::Text("winner".to_owned())]]);
    loser.run("INSERT INTO t VALUES ('again')");
    winner.assert_intact();
}

#[test]
fn open_connection_reloads_the_schema_of_a_database_that_was_deleted_and_created_again() {
    let cluster = Cluster::start(Limits::default());
    let old = cluster.connect(&cluster.node());
    old.run("CREATE TABLE old (x)");

    let node = cluster.node();
    cluster.runtime.block_on(async { node.lock(LOCK_TIMEOUT).await?.begin_commit(0).finish().await }).unwrap();
    let new = cluster.connect(&node);
    new.run("CREATE TABLE new (x)");

    assert!(old.try_run("INSERT INTO old VALUES (1)").is_err());
    new.run("INSERT INTO new VALUES (2)");
    assert_eq!(old.run("SELECT x FROM new"), [[Value::Integer(2)]]);
}

#[test]
fn exceeded_quota_rolls_back_and_deleting_rows_makes_space() {
    let cluster = Cluster::start(Limits { namespace_bytes: 100_000, ..Limits::default() });
    let guest = cluster.connect(&cluster.node());
    guest.run("CREATE TABLE t AS SELECT zeroblob(60000) AS x");

    let failure = guest.try_run("INSERT INTO t VALUES (zeroblob(60000))").unwrap_err();
    assert!(
        matches!(&failure, Failure::Cluster(Error::Full(message)) if message.contains("--sqlite-quota")),
        "{failure:?}"
    );
    assert_eq!(guest.number("SELECT count(*) FROM t"), 1);

    guest.run("DELETE FROM t");
    guest.run("INSERT INTO t VALUES (zeroblob(60000))");
    guest.assert_intact();
}

#[test]
fn snapshot_is_isolated_from_later_commits_until_their_history_is_compacted() {
    let cluster = Cluster::start(Limits::default());
    let writer = cluster.connect(&cluster.node());
    // Too many pages for the servers to send with the version.
    writer.run("CREATE TABLE t AS SELECT 1 AS n, zeroblob(200000) AS x");
    let [early, late] = [(); 2].map(|()| {
        let reader = cluster.connect(&cluster.node());
        reader.begin(Access::Read(cluster.runtime.block_on(reader.database.snapshot()).unwrap()));
        reader
    });
    writer.run("UPDATE t SET n = 2");

    assert_eq!(early.step("SELECT n FROM t"), Ok(vec![vec![Value::Integer(1)]]));
    cluster.runtime.block_on(cluster.store.compact(cluster.store.revision())).unwrap();
    assert_eq!(late.step("SELECT n FROM t"), Err(Failure::Cluster(Error::SnapshotTooOld)));
    assert_eq!(late.number("SELECT n FROM t"), 2);
}

#[test]
fn backward_scan_fetches_blocks_and_a_small_commit_elsewhere_keeps_the_cache() {
    let cluster = Cluster::start(Limits::default());
    let writer = cluster.connect(&cluster.node());
    writer.run(
        "CREATE TABLE t AS WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT 1000)
         SELECT id, zeroblob(3000) AS x FROM ids",
    );
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = reads.clone();
    let node = cluster.node_with(move |call| {
        counter.fetch_add(usize::from(matches!(call, Call::Read(_))), Ordering::Relaxed);
        Delivery::Normal
    });

    assert_eq!(
        cluster.connect(&node).number("SELECT sum(id) FROM (SELECT id FROM t ORDER BY rowid DESC LIMIT 1000)"),
        500_500
    );
    let cold = reads.swap(0, Ordering::Relaxed);
    assert!(cold < 50, "{cold} round trips for 1,000 pages");

    writer.run("UPDATE t SET id = 2 WHERE rowid = 1");
    assert_eq!(cluster.connect(&node).number("SELECT sum(id) FROM t"), 500_501);
    assert_eq!(reads.load(Ordering::Relaxed), 0);
}

#[test]
fn scan_of_a_large_file_reads_ahead_and_a_point_read_does_not() {
    let cluster = Cluster::start(Limits::default());
    cluster.connect(&cluster.node()).run(
        "CREATE TABLE t AS WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT 4200)
         SELECT id, zeroblob(3000) AS x FROM ids",
    );
    let counts = Arc::new(Mutex::new(Vec::new()));
    let recorded = counts.clone();
    let guest = cluster.connect(&cluster.node_with(move |call| {
        if let Call::Read(read) = call {
            recorded.lock().push(read.count);
        }
        Delivery::Normal
    }));

    assert_eq!(guest.number("SELECT id FROM t WHERE rowid = 3000"), 3000);
    assert!(counts.lock().iter().sum::<u32>() < 8, "{counts:?}");
    assert_eq!(guest.number("SELECT sum(id) FROM t"), 4200 * 4201 / 2);
    assert!(counts.lock().len() < 200, "{counts:?}");
}

#[test]
fn long_scan_has_several_reads_in_flight() {
    let cluster = Cluster::start(Limits::default());
    cluster.connect(&cluster.node()).run(
        "CREATE TABLE t AS WITH RECURSIVE ids(id) AS (VALUES (1) UNION SELECT id + 1 FROM ids LIMIT 4200)
         SELECT id, zeroblob(3000) AS x FROM ids",
    );

    // No read of many pages in the second half is delivered until another one has been sent.
    let gate = Arc::new(Semaphore::new(0));
    let late_reads = AtomicUsize::new(0);
    let guest = cluster.connect(&cluster.node_with(move |call| match call {
        Call::Read(read) if read.first > 2000 && read.count > 1 => {
            if late_reads.fetch_add(1, Ordering::Relaxed) == 1 {
                gate.add_permits(4200);
            }
            Delivery::HoldRequest(gate.clone())
        }
        _ => Delivery::Normal,
    }));

    assert_eq!(guest.number("SELECT sum(id) FROM t"), 4200 * 4201 / 2);
}

#[test]
fn copy_of_an_expired_snapshot_is_completed_by_a_replacement() {
    let cluster = Cluster::start(Limits::default());
    let has_expired = Arc::new(AtomicUsize::new(0));
    let open = |name: &str| {
        let service = cluster.service.clone();
        let has_expired = has_expired.clone();
        let transport = move |request: Bytes| {
            let service = service.clone();
            let request = Request { namespace_uid: "uid".to_owned(), ..Request::decode(request).unwrap() };
            let is_second_part =
                matches!(&request.call, Some(Call::Read(read)) if read.first == 256 && read.count == 256);
            let expires = is_second_part && has_expired.fetch_add(1, Ordering::Relaxed) == 0;
            async move { (if expires { Reply::Expired(()) } else { service.execute(request).await }, Dispatch::Sent) }
                .boxed()
        };
        Database::new(Arc::new(transport), "a", name, &OsEntropy)
    };
    let writer = cluster.connect(&cluster.node());
    writer.run("CREATE TABLE t AS SELECT randomblob(3000000) AS x");

    let source = open("app/default");
    let target = open("app/copy");
    let outdated = cluster.runtime.block_on(source.snapshot()).unwrap();
    writer.run("UPDATE t SET x = randomblob(3000000)");
    writer.run("CREATE TABLE u AS SELECT 1");

    cluster.runtime.block_on(async {
        let mut lock = target.lock(LOCK_TIMEOUT).await.unwrap();
        assert_eq!(lock.prefill(outdated).await, Ok(false));
        lock.replace(&source.snapshot().await.unwrap()).await.unwrap();
    });
    let copy = cluster.connect(&target);
    copy.assert_intact();
    assert!(copy.run("SELECT * FROM t, u") == writer.run("SELECT * FROM t, u"), "the rows differ");
}
