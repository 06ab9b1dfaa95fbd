use std::{fs, os::unix::fs::symlink, sync::atomic::Ordering, time::Duration};

use futures::future::try_join_all;
use tokio::time::timeout;

use super::{bindings::Value, connection::Connection, schema::tests::with_schema, *};
use crate::{SpinContext, testing::TestContainer};

/// Long enough for a statement that does not block to finish.
const MOMENT: Duration = Duration::from_millis(100);

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

pub(super) fn on_volume() -> TestContainer {
    TestContainer::new().volume("/data", false).annotation(SQLITE.key, "/data")
}

pub(super) fn temporary() -> TestContainer {
    TestContainer::new().annotation(SQLITE.key, TEMPORARY)
}

pub(super) fn configure(container: &TestContainer) -> Arc<Sqlite> {
    Arc::new(Sqlite::configure(&container.context(), &container.dyn_host()).expect("valid configuration"))
}

pub(super) async fn open(sqlite: &Arc<Sqlite>) -> Connection {
    Connection::open(sqlite.clone(), "default".to_owned()).await.expect("open database")
}

pub(super) async fn open_error(sqlite: &Arc<Sqlite>, name: &str) -> Error {
    Connection::open(sqlite.clone(), name.to_owned()).await.err().expect(name)
}

/// Returns the values of all rows in `Debug` format.
pub(super) async fn try_run(connection: &Connection, sql: &str) -> Result<String, Error> {
    let rows = connection.execute(sql.to_owned(), Vec::new()).await?.batch.rows;
    let values: Vec<_> = rows.iter().flat_map(|row| &row.values).map(|value| format!("{value:?}")).collect();
    Ok(values.join(" ").replace("Value::", ""))
}

pub(super) async fn run(connection: &Connection, sql: &str) -> String {
    try_run(connection, sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"))
}

pub(super) async fn error(connection: &Connection, sql: &str) -> String {
    try_run(connection, sql).await.expect_err(sql).to_string()
}

#[tokio::test]
async fn values_persist_on_the_volume() {
    let container = on_volume();
    let connection = open(&configure(&container)).await;
    run(&connection, "CREATE TABLE t (a, b, c, d, e)").await;
    let values = vec![Value::Integer(-1), Value::Real(0.5), Value::Text("é".into()), Value::Blob(vec![0]), Value::Null];
    connection.execute("INSERT INTO t VALUES (?, ?, ?, ?, ?)".to_owned(), values).await.expect("insert");
    assert_eq!((connection.last_insert_rowid().await, connection.changes().await), (1, 1));
    drop(connection);

    let connection = open(&configure(&container)).await;
    assert_eq!(run(&connection, "SELECT * FROM t").await, r#"Integer(-1) Real(0.5) Text("é") Blob([0]) Null"#);
    assert_eq!(run(&connection, "SELECT CAST(x'ff' AS TEXT)").await, "Blob([255])");
    assert!(container.host.path("/data/default.db").is_file());
}

#[test]
fn databases_are_replicated_without_an_annotation() {
    assert!(matches!(configure(&TestContainer::new()).location, Location::Cluster(_)));
}

#[tokio::test]
async fn open_fails_if_the_workload_is_unknown() {
    let mut container = TestContainer::new();
    container.workload = None;
    assert!(matches!(open_error(&configure(&container), "default").await, Error::NoWorkload(_)));
}

#[tokio::test]
async fn spin_component_opens_only_its_databases() {
    let sqlite_databases = vec!["default".to_owned(), "../up".to_owned()];
    let container = temporary().spin(SpinContext { sqlite_databases, ..SpinContext::default() });
    let sqlite = configure(&container);

    open(&sqlite).await;
    assert!(matches!(open_error(&sqlite, "other").await, Error::AccessDenied));
    assert!(matches!(open_error(&sqlite, "../up").await, Error::InvalidName));
}

#[tokio::test]
async fn invalid_names_are_rejected() {
    let container = temporary();
    for name in ["", "..", ".blobs", "a/b", ":memory:", "file:a?vfs=unix", "a\0", &"a".repeat(129)] {
        assert!(matches!(open_error(&configure(&container), name).await, Error::InvalidName), "{name}");
    }
}

#[test]
fn directories_must_be_on_volumes() {
    for annotation in [SQLITE.key, SQLITE_SCHEMA.key] {
        let error =
            TestContainer::new().annotation(annotation, "/none").configure(Sqlite::INTERFACES).err().expect(annotation);
        assert!(error.to_string().contains(&format!("{annotation}: \"/none\" is not on a volume")), "{error}");
    }
}

#[tokio::test]
async fn sql_cannot_reach_other_files_or_process_settings() {
    let container = on_volume();
    let outside = tempfile::tempdir().expect("create temp dir");
    let connection = open(&configure(&container)).await;
    run(&connection, "CREATE TABLE t (x)").await;

    let dir = outside.path().display();
    for sql in [
        format!("ATTACH '{dir}/a' AS a"),
        format!("ATTACH '{dir}/' || 'a' AS a"),
        format!("ATTACH 'file:{dir}/a?vfs=unix' AS a"),
        format!("VACUUM INTO '{dir}/a'"),
        format!("SELECT load_extension('{dir}/a')"),
        format!("PRAGMA temp_store_directory = '{dir}'"),
        "PRAGMA temp_store = FILE".to_owned(),
        "PRAGMA Hard_Heap_Limit = 1000000000000".to_owned(),
        "PRAGMA main.locking_mode = EXCLUSIVE".to_owned(),
        "PRAGMA writable_schema = ON".to_owned(),
    ] {
        assert!(error(&connection, &sql).await.contains("authoriz"), "{sql}");
    }
    assert_eq!(fs::read_dir(outside.path()).expect("list dir").count(), 0);
}

#[tokio::test]
async fn common_statements_are_allowed() {
    let container = on_volume();
    let connection = open(&configure(&container)).await;
    for sql in [
        "PRAGMA journal_mode = WAL",
        "PRAGMA busy_timeout = 5000",
        "PRAGMA temp_store = MEMORY",
        "PRAGMA user_version = 3; -- a comment",
        "CREATE VIRTUAL TABLE notes USING fts5 (text)",
        "INSERT INTO notes VALUES ('hello world')",
        "CREATE TEMP TABLE scratch AS SELECT * FROM pragma_table_info('notes')",
        "ATTACH ':memory:' AS memory",
        "VACUUM",
    ] {
        run(&connection, sql).await;
    }
    assert_eq!(run(&connection, "SELECT json_array(text) FROM notes('hello')").await, r#"Text("[\"hello world\"]")"#);
}

#[tokio::test]
async fn database_that_is_a_symlink_is_rejected() {
    let container = on_volume();
    let outside = tempfile::tempdir().expect("create temp dir");
    symlink(outside.path().join("target"), container.host.path("/data/default.db")).expect("create symlink");

    assert!(matches!(open_error(&configure(&container), "default").await, Error::OpenFile));
    assert!(!outside.path().join("target").exists());
}

#[tokio::test]
async fn database_in_wal_mode_is_rejected_and_left_unchanged() {
    let container = on_volume();
    let sqlite = configure(&container);
    run(&open(&sqlite).await, "CREATE TABLE t (x)").await;

    // These two bytes of the header select the WAL.
    let path = container.host.path("/data/default.db");
    let mut bytes = fs::read(&path).expect("read database");
    bytes[18..20].fill(2);
    fs::write(&path, &bytes).expect("write database");

    assert!(error(&open(&sqlite).await, "INSERT INTO t VALUES (1)").await.contains("not in WAL mode"));
    assert_eq!(fs::read(&path).expect("read database"), bytes);
}

#[tokio::test]
async fn pod_with_linux_containers_writes_no_wal() {
    let mut container = on_volume();
    container.has_linux_containers = true;
    // A commit would fail to create the WAL.
    fs::create_dir(container.host.path("/data/default.db-wal")).expect("create dir");
    let connection = open(&configure(&container)).await;

    run(&connection, "CREATE TABLE t (x)").await;
    assert_eq!(run(&connection, "INSERT INTO t VALUES (1) RETURNING x").await, "Integer(1)");
}

#[tokio::test]
async fn long_error_message_is_truncated() {
    let container = temporary();
    let connection = open(&configure(&container)).await;
    let error = error(&connection, &format!("SELECT * FROM x{}", "é".repeat(1000))).await;
    assert!(error.starts_with("no such table: xé") && error.len() <= MAX_MESSAGE_BYTES, "{error}");
}

#[tokio::test]
async fn only_the_first_statement_of_a_call_runs() {
    let container = temporary();
    let connection = open(&configure(&container)).await;
    assert!(matches!(try_run(&connection, "").await, Err(Error::NoStatement)));

    for sql in ["CREATE TABLE t (x); CREATE TABLE u (x)", &"SELECT * FROM t;".repeat(100_000)] {
        assert!(try_run(&connection, sql).await.is_ok());
    }
    assert_eq!(error(&connection, "SELECT * FROM u").await, "no such table: u");
    assert_eq!(container.host.log.lock().len(), 2);
}

#[tokio::test]
async fn oversized_statements_and_values_are_rejected() {
    let container = temporary();
    let connection = open(&configure(&container)).await;
    assert!(error(&connection, "SELECT zeroblob(40000000)").await.contains("too big"));

    let result = try_run(&connection, &format!("SELECT '{}'", "x".repeat(5 << 20))).await;
    assert_eq!(result.err().and_then(|error| error.code()), Some(ErrorCode::TooBig));
}

#[tokio::test]
async fn memory_limit_fails_only_the_statement() {
    let container = temporary();
    container.host.set_memory_limit(4 << 20);
    let connection = open(&configure(&container)).await;

    for sql in [
        format!("{ENDLESS} SELECT i FROM n"),
        format!("{ENDLESS} SELECT count(DISTINCT randomblob(1000)) FROM n"),
        "SELECT length(randomblob(8000000))".to_owned(),
        "SELECT zeroblob(8000000 + abs(random() % 2))".to_owned(),
    ] {
        assert!(error(&connection, &sql).await.starts_with("out of memory: "), "{sql}");
        assert!(container.host.reserved() < 1 << 20, "{sql}");
    }
    assert_eq!(run(&connection, "SELECT length(randomblob(1000000))").await, "Integer(1000000)");
}

#[tokio::test]
async fn connection_exceeds_128_mib_only_within_a_memory_limit() {
    // A temporary table is in SQLite's heap, like the changed pages of a replicated database.
    let create = format!("CREATE TEMP TABLE t AS {ENDLESS} SELECT zeroblob(1 << 20) FROM n LIMIT 140");
    let container = temporary();
    let sqlite = configure(&container);

    let message = error(&open(&sqlite).await, &create).await;
    assert!(message.contains("more than 128 MiB") && message.contains("`memory` under [resources]"), "{message}");

    container.host.set_memory_limit(136 << 20);
    let message = error(&open(&sqlite).await, &create).await;
    assert!(message.starts_with("out of memory: ") && message.contains("`memory` under [resources]"), "{message}");

    container.host.set_memory_limit(200 << 20);
    let connection = open(&sqlite).await;
    run(&connection, &create).await;
    assert!(container.host.reserved() > 140 << 20);
}

#[tokio::test]
async fn deep_recursion_does_not_overflow_the_stack() {
    // Each table's foreign key action is compiled inside the previous one's.
    let table = |n: u32| format!("CREATE TABLE t{n} (x PRIMARY KEY REFERENCES t{} ON DELETE CASCADE);", n - 1);
    let container =
        with_schema(format!("CREATE TABLE t0 (x PRIMARY KEY); {}", (1..1500).map(table).collect::<String>()));
    let connection = open(&configure(&container)).await;

    let error = error(&connection, "DELETE FROM t0").await;
    assert!(error.contains("deep"), "{error}");
}

#[tokio::test]
async fn dropped_call_is_interrupted_and_rolled_back() {
    let container = on_volume();
    let connection = open(&configure(&container)).await;
    run(&connection, "CREATE TABLE t (x)").await;

    let insert = format!("{ENDLESS} INSERT INTO t SELECT i FROM n WHERE i < 10");
    assert!(timeout(MOMENT, try_run(&connection, &insert)).await.is_err());
    assert_eq!(run(&connection, "SELECT count(*) FROM t").await, "Integer(0)");
}

#[tokio::test]
async fn concurrent_transactions_wait_for_each_other() {
    // Two containers share the volume.
    let mut container = on_volume();
    let first = configure(&container);
    container.scratch_dir.push("second");
    let containers = [first, configure(&container)];
    run(&open(&containers[0]).await, "CREATE TABLE t AS SELECT 0 AS n").await;

    let increments = containers.iter().cycle().take(40).map(|sqlite| async {
        let connection = open(sqlite).await;
        for sql in ["SELECT n FROM t", "BEGIN", "SELECT n FROM t", "UPDATE t SET n = n + 1", "COMMIT"] {
            try_run(&connection, sql).await?;
        }
        Ok::<_, Error>(())
    });
    try_join_all(increments).await.expect("no statement fails");
    assert_eq!(run(&open(&containers[1]).await, "SELECT n FROM t").await, "Integer(40)");
}

#[tokio::test]
async fn open_transaction_blocks_only_writers_and_rolls_back_on_drop() {
    let container = on_volume();
    let sqlite = configure(&container);
    let first = open(&sqlite).await;
    let second = open(&sqlite).await;
    for sql in ["CREATE TABLE t (x)", "BEGIN", "INSERT INTO t VALUES (1)"] {
        run(&first, sql).await;
    }

    assert_eq!(run(&second, "SELECT * FROM t").await, "");
    assert!(timeout(MOMENT, try_run(&second, "INSERT INTO t VALUES (2)")).await.is_err());

    drop(first);
    run(&second, "INSERT INTO t VALUES (3)").await;
    assert_eq!(run(&second, "SELECT * FROM t").await, "Integer(3)");
}

#[tokio::test]
async fn instance_cannot_idle_with_a_transaction_or_one_of_the_last_connections() {
    let container = temporary();
    let sqlite = configure(&container);
    let connection = open(&sqlite).await;
    let mut table = wasmtime::component::ResourceTable::new();
    table.push(connection.clone()).expect("a free entry");

    for (sql, blocks) in [("CREATE TABLE t (x)", false), ("BEGIN", true), ("COMMIT", false)] {
        run(&connection, sql).await;
        assert_eq!(blocks_other_instances(&table), blocks, "{sql}");
    }

    let _others =
        try_join_all((1..MAX_CONNECTIONS).map(|_| Connection::open(sqlite.clone(), "default".to_owned()))).await;
    assert!(blocks_other_instances(&table));
}

#[tokio::test(start_paused = true)]
async fn connections_are_bounded_across_components() {
    let container = temporary();
    let mut connections = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        connections.push(open(&configure(&container)).await);
    }
    assert!(matches!(open_error(&configure(&container), "default").await, Error::TooManyConnections(_)));

    connections.pop();
    open(&configure(&container)).await;
}

#[tokio::test]
async fn open_connection_sees_the_columns_that_another_adds_and_drops() {
    let container = on_volume();
    let sqlite = configure(&container);
    let reader = open(&sqlite).await;
    let writer = open(&sqlite).await;
    run(&reader, "CREATE TABLE t AS SELECT 1 AS a").await;

    for (change, columns, values) in [
        ("ALTER TABLE t ADD COLUMN b DEFAULT 2", "a b", "Integer(1) Integer(2)"),
        ("ALTER TABLE t DROP COLUMN a", "b", "Integer(2)"),
    ] {
        run(&writer, change).await;
        let output = reader.execute("SELECT * FROM t".to_owned(), Vec::new()).await.expect("a row");
        assert_eq!(output.columns.join(" "), columns);
        assert_eq!(output.batch.rows[0].values.len(), output.columns.len());
        assert_eq!(run(&reader, "SELECT * FROM t").await, values);
    }
}

#[tokio::test]
async fn math_functions_are_available() {
    let container = temporary();
    let connection = open(&configure(&container)).await;
    run(&connection, "CREATE TABLE t (x, root AS (sqrt(x)))").await;
    assert_eq!(run(&connection, "INSERT INTO t VALUES (9) RETURNING root, floor(2.5)").await, "Real(3.0) Real(2.0)");
}

#[tokio::test]
async fn full_database_allows_deletes_and_then_accepts_rows_again() {
    const LIMIT: u64 = 8 << 20;
    const INSERT: &str = "INSERT INTO t VALUES (zeroblob(1000))";
    let container = on_volume().size_limit(LIMIT);
    let connection = open(&configure(&container)).await;
    run(&connection, "PRAGMA synchronous = OFF").await;
    run(&connection, "CREATE TABLE t (x)").await;

    let too_many = format!("{ENDLESS} INSERT INTO t SELECT zeroblob(1000) FROM n LIMIT 20000");
    assert_eq!(try_run(&connection, &too_many).await.expect_err("too large").code(), Some(ErrorCode::DiskFull));
    run(&connection, &too_many.replace("20000", "7000")).await;
    while try_run(&connection, INSERT).await.is_ok() {}
    assert_eq!(error(&connection, "VACUUM").await, "database or disk is full");
    assert!(fs_utils::DiskUsage::measure(&container.host.path("/data")).bytes < LIMIT);

    run(&connection, "DELETE FROM t WHERE rowid <= 500").await;
    run(&connection, INSERT).await;
    assert_eq!(run(&connection, "PRAGMA integrity_check").await, r#"Text("ok")"#);
}

#[tokio::test]
async fn statement_is_metered_while_it_runs() {
    let container = temporary();
    let connection = open(&configure(&container)).await;

    run(&connection, &format!("{ENDLESS} SELECT i FROM n LIMIT 1 OFFSET 10000")).await;

    let checkpoints = &container.host.checkpoints;
    assert!(checkpoints.load(Ordering::Relaxed) >= 10);
    assert_eq!(Arc::strong_count(checkpoints), 1, "an idle connection holds no meter");
}
