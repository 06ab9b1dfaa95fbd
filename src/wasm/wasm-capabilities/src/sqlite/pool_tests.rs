//! Connection reuse and inline statements.

use std::{
    fs,
    io::IoSliceMut,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use component_base::OsEntropy;
use futures::FutureExt;
use guest_data_client::Dispatch;
use parking_lot::Mutex;
use pod_annotations::SQLITE;
use prost::Message;
use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, preadv2},
};
use sqlite_client::Database;
use sqlite_proto::{Call, Head, LockTerms, PAGE_BYTES, Page, Pages, Reply, Request};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use super::{
    Location, Sqlite,
    bindings::Value,
    connection::Connection,
    pool::MAX_IDLE_BYTES,
    tests::{configure, error, on_volume, open, run, try_run},
};
use crate::{
    database::{IDLE_TIMEOUT, MAX_CONNECTIONS},
    testing::TestContainer,
};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, x); INSERT INTO t VALUES (1, 10), (2, 20);";
const READ: &str = "SELECT x FROM t WHERE id = 1";
/// 1,000 rows of one page each, which is twice the size of SQLite's page cache.
const LARGE_TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, x, padding);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)
    INSERT INTO t SELECT i, 10 * i, zeroblob(3000) FROM n";

/// Returns a database file in which `sql` has run.
fn image(sql: &str) -> Vec<u8> {
    sqlite_client::initialize();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.db");
    rusqlite::Connection::open(&path).unwrap().execute_batch(&format!("PRAGMA synchronous = OFF; {sql}")).unwrap();
    fs::read(path).unwrap()
}

/// A page store for one client. It grants no read leases.
#[derive(Default)]
struct Server {
    /// The version and content of the database.
    file: Mutex<(u64, Bytes)>,
    syncs: AtomicUsize,
    /// The number of further commits that fail as after a failover.
    conflicts: AtomicUsize,
}

impl Server {
    fn commit(&self, image: Vec<u8>) {
        let mut file = self.file.lock();
        *file = (file.0 + 1, image.into());
    }

    fn respond(&self, request: Bytes) -> Reply {
        let (version, file) = self.file.lock().clone();
        match Request::decode(request).unwrap().call {
            Some(Call::Sync(_)) => {
                self.syncs.fetch_add(1, Ordering::Relaxed);
                Reply::Head(Head { version, size: file.len() as u64, ..Head::default() })
            }
            Some(Call::Read(read)) => {
                let page = |number: u32| {
                    let start = number as usize * PAGE_BYTES;
                    Page { number, data: file.slice(start..start + PAGE_BYTES) }
                };
                Reply::Pages(Pages { pages: (read.first..read.first + read.count).map(page).collect() })
            }
            Some(Call::Lock(_)) => {
                let lock = Some(LockTerms { lease_micros: 1000, is_contended: false });
                Reply::Head(Head { version, size: file.len() as u64, lock, ..Head::default() })
            }
            Some(Call::Commit(_)) if self.conflicts.load(Ordering::Relaxed) > 0 => {
                self.conflicts.fetch_sub(1, Ordering::Relaxed);
                Reply::Conflict(())
            }
            Some(Call::Commit(write)) => {
                let mut image = file.to_vec();
                image.resize(write.size as usize, 0);
                for page in write.pages {
                    image[page.number as usize * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&page.data);
                }
                self.commit(image);
                Reply::Committed(version + 1)
            }
            _ => Reply::Done(()),
        }
    }
}

struct App {
    container: TestContainer,
    sqlite: Arc<Sqlite>,
    server: Arc<Server>,
    _database: Option<Arc<Database>>,
}

impl App {
    fn local(sql: &str) -> Self {
        let container = on_volume();
        fs::write(container.host.path("/data/default.db"), image(sql)).unwrap();
        Self { sqlite: configure(&container), container, server: Arc::default(), _database: None }
    }

    fn replicated(sql: &str) -> Self {
        let server = Arc::new(Server::default());
        server.commit(image(sql));
        let transport = {
            let server = server.clone();
            move |request: Bytes| std::future::ready((server.respond(request), Dispatch::Sent)).boxed()
        };
        let database = Database::new(Arc::new(transport), "default", "app/default", &OsEntropy);

        let container = TestContainer::new().annotation(SQLITE.key, "cluster:app");
        let sqlite = configure(&container);
        let Location::Cluster(cluster) = &sqlite.location else { panic!("the database is not replicated") };
        cluster.set_database("default", &database);
        Self { container, sqlite, server, _database: Some(database) }
    }

    async fn request(&self, sql: &str) -> String {
        run(&open(&self.sqlite).await, sql).await
    }

    /// Runs `sql` until it is cached and inspected.
    async fn warm_up(&self, sql: &str) {
        for _ in 0..2 {
            self.request(sql).await;
        }
        assert_eq!(self.idle(), 1, "{sql}");
    }

    /// Reads every row of [`LARGE_TABLE`] in a request of its own, in an order that defeats readahead.
    async fn read_large_table(&self) {
        for id in (0..1000).map(|step| 1 + step * 387 % 1000) {
            let sql = "SELECT x FROM t WHERE id = ?".to_owned();
            let output = open(&self.sqlite).await.execute(sql, vec![Value::Integer(id)]).await.unwrap();
            assert!(matches!(output.batch.rows[0].values[..], [Value::Integer(x)] if x == 10 * id));
        }
    }

    fn file(&self) -> fs::File {
        fs::File::open(self.container.host.path("/data/default.db")).unwrap()
    }

    /// Whether the filesystem supports `RWF_NOWAIT`.
    fn has_cached_reads(&self) -> bool {
        preadv2(self.file(), &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT) != Err(Errno::OPNOTSUPP)
    }

    fn idle(&self) -> usize {
        self.sqlite.shared.pool.idle_count()
    }

    /// Returns the hand-offs to blocking threads since the last call. Every prepare, and every open of a file, needs one.
    fn hand_offs(&self) -> usize {
        self.container.host.metered_threads.swap(0, Ordering::Relaxed)
    }
}

#[tokio::test]
async fn repeated_read_needs_no_open_prepare_or_hand_off() {
    const LOOKUP: &str = "SELECT x FROM t WHERE id = ?";
    let tables: String = (0..20).map(|n| format!("CREATE TABLE t{n} (x UNIQUE);")).collect();
    for create in [App::local, App::replicated] {
        let app = create(&format!("{TABLE} {tables}"));
        for request in 0..20 {
            let id = 1 + request % 2;
            let output = open(&app.sqlite).await.execute(LOOKUP.to_owned(), vec![Value::Integer(id)]).await.unwrap();
            assert!(matches!(output.batch.rows[0].values[..], [Value::Integer(x)] if x == 10 * id));

            let hand_offs = app.hand_offs();
            assert!(request < 2 || hand_offs == 0, "request {request} made {hand_offs} hand-offs");
            assert_eq!(app.idle(), 1);
        }
    }
}

#[tokio::test]
async fn connection_with_state_is_not_reused() {
    const STATE: &str = "SELECT last_insert_rowid(), changes(), total_changes(), 'a' LIKE 'A', *
        FROM pragma_recursive_triggers, pragma_query_only, pragma_cache_size, pragma_journal_mode, pragma_defer_foreign_keys";
    let app = App::local(&format!("{TABLE} CREATE VIRTUAL TABLE notes USING fts5 (text);"));
    let initial = app.request(STATE).await;

    for sql in [
        "BEGIN",
        "BEGIN IMMEDIATE",
        "SAVEPOINT s",
        "CREATE TEMP TABLE t (x)",
        "CREATE VIEW temp.v AS SELECT 1",
        "CREATE TEMP TRIGGER r AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE VIRTUAL TABLE temp.words USING fts5 (text)",
        "SELECT * FROM temp.sqlite_schema",
        "SELECT * FROM notes('word')",
        "ATTACH ':memory:' AS other",
        "PRAGMA case_sensitive_like = ON",
        "PRAGMA query_only = ON",
        "PRAGMA journal_mode = OFF",
        "PRAGMA defer_foreign_keys = ON",
        "PRAGMA busy_timeout = 1",
        "PRAGMA data_version",
        "EXPLAIN PRAGMA recursive_triggers = ON",
        "SELECT 1; PRAGMA cache_size = 1",
        "VACUUM",
    ] {
        app.warm_up(READ).await;
        app.request(sql).await;
        assert_eq!(app.idle(), 0, "{sql}");
        assert_eq!(app.request(STATE).await, initial, "{sql}");
    }
}

#[tokio::test]
async fn connection_that_has_written_is_reused_with_new_counters() {
    const COUNTERS: &str = "SELECT last_insert_rowid(), changes(), total_changes()";
    for app in [App::local(TABLE), App::replicated(TABLE)] {
        for id in 3..8 {
            let connection = open(&app.sqlite).await;
            assert_eq!(run(&connection, COUNTERS).await, "Integer(0) Integer(0) Integer(0)");
            assert_eq!([connection.last_insert_rowid().await as u64, connection.changes().await], [0, 0]);

            run(&connection, "UPDATE t SET x = 0 WHERE id < 3").await;
            assert_eq!(connection.changes().await, 2);
            run(&connection, "INSERT INTO t (x) VALUES (changes())").await;
            assert_eq!(run(&connection, "SELECT x FROM t WHERE id = last_insert_rowid()").await, "Integer(2)");
            assert_eq!(run(&connection, COUNTERS).await, format!("Integer({id}) Integer(1) Integer(3)"));
            drop(connection);
            assert_eq!(app.idle(), 1);
        }
    }
}

#[tokio::test]
async fn short_write_and_read_only_transaction_need_no_hand_off() {
    let app = App::replicated(TABLE);
    for request in 1..10 {
        let connection = open(&app.sqlite).await;
        for sql in ["UPDATE t SET x = x + 1 WHERE id = 1", "BEGIN"] {
            run(&connection, sql).await;
        }
        let sql = "SELECT x FROM t WHERE id = 1 LIMIT ?".to_owned();
        let output = connection.execute(sql, vec![Value::Integer(request)]).await.unwrap();
        assert!(matches!(output.batch.rows[0].values[..], [Value::Integer(x)] if x == 10 + request));
        run(&connection, "COMMIT").await;

        let hand_offs = app.hand_offs();
        assert!(request < 3 || hand_offs == 0, "request {request} made {hand_offs} hand-offs");
    }
}

#[tokio::test]
async fn write_that_exceeds_an_inline_limit_or_fails_halfway_is_applied_once() {
    let app = App::replicated(&format!("{TABLE} CREATE TABLE large AS SELECT 0 AS n, zeroblob(30000) AS x;"));
    let connection = open(&app.sqlite).await;
    let execute =
        async |sql: &str, parameter| connection.execute(sql.to_owned(), vec![Value::Integer(parameter)]).await;

    // Some of these use up their instructions just as they commit.
    let slow = "UPDATE t SET x = x + (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT min(i) FROM n)
        WHERE id = 1";
    for rows in 0..600 {
        execute(slow, rows).await.unwrap();
    }
    assert_eq!(run(&connection, READ).await, "Integer(610)");

    for _ in 0..4 {
        execute("UPDATE large SET n = n + ? RETURNING x", 1).await.unwrap();
    }
    assert_eq!(run(&connection, "SELECT n FROM large").await, "Integer(4)");

    let partial = "INSERT OR FAIL INTO t VALUES (NULL, 7), (?, 8)";
    for id in [100, 200, 300] {
        execute(partial, id).await.unwrap();
    }
    assert!(execute(partial, 1).await.is_err());
    assert_eq!(run(&connection, "SELECT count(*) FROM t WHERE x = 7").await, "Integer(4)");
}

#[tokio::test]
async fn transaction_continues_after_a_read_has_left_the_inline_path() {
    const LARGE: &str = "SELECT length(upper(x)) FROM large";
    let app = App::replicated(&format!("{TABLE} CREATE TABLE large AS SELECT printf('%.30000c', 'a') AS x;"));
    let connection = open(&app.sqlite).await;
    for _ in 0..4 {
        for sql in ["BEGIN", LARGE, "UPDATE t SET x = 0", "ROLLBACK"] {
            run(&connection, sql).await;
        }
        assert_eq!(run(&connection, READ).await, "Integer(10)");
    }
}

#[tokio::test]
async fn failed_group_repeats_a_statement_and_fails_a_transaction() {
    const INCREMENT: &str = "UPDATE t SET x = x + 1 WHERE id = 1";
    let app = App::replicated(TABLE);
    let connection = open(&app.sqlite).await;
    for _ in 0..4 {
        app.server.conflicts.store(2, Ordering::Relaxed);
        run(&connection, INCREMENT).await;
    }

    app.server.conflicts.store(1, Ordering::Relaxed);
    run(&connection, "BEGIN").await;
    run(&connection, INCREMENT).await;
    assert!(error(&connection, "COMMIT").await.ends_with("run it again"));
    assert_eq!(run(&connection, READ).await, "Integer(14)");
}

#[tokio::test]
async fn finished_transaction_and_foreign_keys_setting_do_not_prevent_reuse() {
    let app = App::local(TABLE);
    let connection = open(&app.sqlite).await;
    for sql in ["PRAGMA foreign_keys = OFF", "BEGIN", READ, "COMMIT"] {
        run(&connection, sql).await;
    }
    drop(connection);

    assert_eq!(app.idle(), 1);
    assert_eq!(app.request("PRAGMA foreign_keys").await, "Integer(1)");
}

#[tokio::test]
async fn failed_connection_is_not_reused() {
    let app = App::local(TABLE);
    app.warm_up(READ).await;
    assert_eq!(error(&open(&app.sqlite).await, "SELECT abs(-9223372036854775807 - 1)").await, "integer overflow");
    assert_eq!(app.idle(), 0);
}

#[tokio::test]
async fn cancelled_connection_is_not_reused() {
    let app = App::local(TABLE);
    app.warm_up(READ).await;

    let connection = open(&app.sqlite).await;
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";
    assert!(timeout(Duration::from_millis(10), try_run(&connection, endless)).await.is_err());
    drop(connection);

    let _closed = app.sqlite.shared.connections.acquire_many(MAX_CONNECTIONS as u32).await.unwrap();
    assert_eq!(app.idle(), 0);
}

#[tokio::test]
async fn replaced_overwritten_or_deleted_file_is_opened_again() {
    let app = App::local(TABLE);
    let path = app.container.host.path("/data/default.db");

    // All images have the same change counter and schema cookie.
    app.warm_up(READ).await;
    fs::write(path.with_extension("new"), image(&TABLE.replace("10", "11"))).unwrap();
    fs::rename(path.with_extension("new"), &path).unwrap();
    assert_eq!(app.request(READ).await, "Integer(11)");

    app.warm_up(READ).await;
    fs::write(&path, image(&TABLE.replace("10", "12"))).unwrap();
    // The kernel's timestamps may not have advanced yet.
    fs::File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(app.request(READ).await, "Integer(12)");

    app.warm_up(READ).await;
    fs::remove_file(&path).unwrap();
    assert_eq!(error(&open(&app.sqlite).await, READ).await, "no such table: t");
}

#[tokio::test]
async fn page_miss_after_a_commit_elsewhere_moves_to_a_thread_with_the_same_snapshot() {
    let app = App::replicated(TABLE);
    app.warm_up(READ).await;
    app.hand_offs();

    app.server.commit(image(&TABLE.replace("10", "11")));
    app.server.syncs.store(0, Ordering::Relaxed);
    assert_eq!(app.request(READ).await, "Integer(11)");
    assert_eq!((app.hand_offs(), app.server.syncs.load(Ordering::Relaxed)), (1, 1));

    assert_eq!(app.request(READ).await, "Integer(11)");
    assert_eq!(app.hand_offs(), 0);
}

#[tokio::test]
async fn open_connection_reads_a_local_commit_from_the_kernel_page_cache() {
    let app = App::local(TABLE);
    app.warm_up(READ).await;
    let reader = open(&app.sqlite).await;
    app.request("UPDATE t SET x = 11").await;
    app.hand_offs();

    assert_eq!(run(&reader, READ).await, "Integer(11)");
    assert_eq!(app.hand_offs(), if app.has_cached_reads() { 0 } else { 1 });
}

#[tokio::test]
async fn point_reads_of_a_large_cached_file_need_no_hand_off() {
    let app = App::local(LARGE_TABLE);
    app.read_large_table().await;

    // One hand-off each opens the file, prepares the statement and inspects it.
    assert_eq!(app.hand_offs(), if app.has_cached_reads() { 3 } else { 1001 });
    assert!((1..=MAX_IDLE_BYTES).contains(&app.container.host.reserved()));
}

#[tokio::test]
async fn pages_that_the_kernel_has_evicted_are_read_correctly() {
    let app = App::local(LARGE_TABLE);
    app.file().sync_all().unwrap();
    fadvise(app.file(), 0, None, Advice::DontNeed).unwrap();

    app.read_large_table().await;
}

#[tokio::test]
async fn long_overflow_chain_is_read_on_a_thread() {
    let app = App::local("CREATE TABLE t AS SELECT 1 AS id, zeroblob(4000000) AS padding, 10 AS x");
    app.warm_up(READ).await;
    app.hand_offs();

    assert_eq!(app.request(READ).await, "Integer(10)");
    assert_eq!(app.hand_offs(), 1);
}

#[tokio::test]
async fn schema_change_import_or_deletion_elsewhere_replaces_the_connection() {
    let app = App::replicated(TABLE);

    // This does not compile with the old schema.
    app.warm_up(READ).await;
    app.server.commit(image(&format!("{TABLE} ALTER TABLE t ADD COLUMN y")));
    assert_eq!(
        app.request("SELECT * FROM t WHERE false UNION SELECT 1, 2, 3").await,
        "Integer(1) Integer(2) Integer(3)"
    );

    // A connection cannot change its encoding.
    app.warm_up(READ).await;
    app.server.commit(image(&format!("PRAGMA encoding = 'UTF-16le'; {TABLE} PRAGMA schema_version = 1000")));
    assert_eq!(app.request(READ).await, "Integer(10)");

    app.warm_up(READ).await;
    app.server.commit(Vec::new());
    assert_eq!(app.request("SELECT count(*) FROM sqlite_schema").await, "Integer(0)");
}

#[tokio::test]
async fn inline_read_does_not_wait_for_a_lock() {
    let app = App::local(TABLE);
    app.warm_up(READ).await;
    let reader = open(&app.sqlite).await;
    let writer = open(&app.sqlite).await;
    run(&writer, "BEGIN EXCLUSIVE").await;
    run(&writer, "UPDATE t SET x = 11").await;

    // The test has one async thread, and the read is polled first.
    let (value, _) = tokio::join!(run(&reader, READ), run(&writer, "COMMIT"));
    assert_eq!(value, "Integer(11)");
}

#[tokio::test]
async fn only_bounded_reads_run_inline() {
    let app = App::local(&format!(
        "{TABLE} CREATE TABLE g (x, matches AS (x LIKE '%a%')); CREATE TABLE large AS SELECT zeroblob(30000) AS x;"
    ));
    for (sql, hand_offs) in [
        ("SELECT sum(x), max(length(x)) FROM t WHERE id > 0", 0),
        ("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000) SELECT max(i) FROM n", 1),
        ("SELECT x FROM t WHERE x LIKE '%1%'", 1),
        ("SELECT x FROM t WHERE id = 1 AND x LIKE '%1%'", 0),
        (&format!("SELECT x FROM t WHERE id = 1 AND x LIKE '%1%{}'", "%".repeat(100)), 1),
        ("SELECT matches FROM g", 1),
        ("SELECT count(*) FROM t", 1),
        ("SELECT x FROM large", 1),
    ] {
        let expected = app.request(sql).await;
        app.warm_up(sql).await;
        app.hand_offs();

        assert_eq!(app.request(sql).await, expected, "{sql}");
        assert_eq!(app.hand_offs(), hand_offs, "{sql}");
    }
}

#[tokio::test]
async fn recompiled_statement_is_inspected_again() {
    const VIEW: &str = "SELECT * FROM v";
    let app = App::local(&format!("{TABLE} CREATE VIEW v AS SELECT x FROM t WHERE id = 1"));
    app.warm_up(VIEW).await;
    let reader = open(&app.sqlite).await;
    run(&reader, VIEW).await;
    app.request("DROP VIEW v").await;
    app.request("CREATE VIEW v AS SELECT x FROM t WHERE x LIKE '%2%'").await;
    app.hand_offs();

    for _ in 0..4 {
        assert_eq!(run(&reader, VIEW).await, "Integer(20)");
        assert_eq!(app.hand_offs(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_bounded_and_expire() {
    let app = App::replicated(TABLE);
    let mut connections = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        let connection = open(&app.sqlite).await;
        run(&connection, READ).await;
        connections.push(connection);
    }
    drop(connections);
    assert!(app.idle() > 0);
    assert!((1..=MAX_IDLE_BYTES).contains(&app.container.host.reserved()));

    sleep(2 * IDLE_TIMEOUT).await;
    assert_eq!((app.idle(), app.container.host.reserved()), (0, 0));
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
}

#[tokio::test]
async fn idle_connections_count_towards_the_limit() {
    let app = App::local(TABLE);
    app.warm_up(READ).await;

    let mut others = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        assert_eq!(app.idle(), 1);
        others.push(Connection::open(app.sqlite.clone(), "other".to_owned()).await.unwrap());
    }
    assert_eq!(app.idle(), 0);
}
