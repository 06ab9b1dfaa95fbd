use std::{fs, sync::Arc, time::Duration};

use rusqlite::ErrorCode;
use spin_app::SqliteDatabase;
use tokio::time::timeout;

use super::{
    Error as LibsqlError,
    test_server::{TOKEN, TestServer},
};
use crate::{
    Capability, SpinContext,
    sqlite::{
        Error, SQLITE_SCHEMA, Sqlite,
        bindings::Value,
        schema::migrate_tests::{REBUILD, TABLES, deploy, query, with_migrations},
        tests::{configure, error, open, open_error, run, try_run},
    },
    testing::TestContainer,
};

const DEADLINE: Duration = Duration::from_secs(30);

/// Returns a container without a reachable server.
fn container(url: &str, token: &str) -> TestContainer {
    let mut spin = SpinContext { sqlite_databases: vec!["default".to_owned()], ..SpinContext::default() };
    let database = SqliteDatabase::Libsql { url: url.to_owned(), token: token.to_owned() };
    spin.runtime_config.sqlite_databases.insert("default".to_owned(), database);
    TestContainer::new().spin(spin)
}

fn client_of(server: &Arc<TestServer>, token: &str) -> TestContainer {
    let container = container("http://db:8080", token);
    let server = server.clone();
    *container.host.server.lock() = Some(Arc::new(move |request| server.handle(request)));
    container
}

fn with_schema(container: TestContainer, sql: &str) -> TestContainer {
    let container = container.volume("/schema", true).annotation(SQLITE_SCHEMA.key, "/schema");
    fs::write(container.host.path("/schema/default.sql"), sql).expect("write the schema");
    container
}

/// Starts a server whose database has the table `t (x UNIQUE)`.
fn start() -> (Arc<TestServer>, TestContainer) {
    let server = TestServer::new();
    let database = rusqlite::Connection::open(server.path()).expect("open the database");
    database.execute_batch("CREATE TABLE t (x UNIQUE)").expect("create the table");
    let container = client_of(&server, TOKEN);
    (server, container)
}

async fn wait_until_closed(server: &TestServer, streams: usize) {
    let mut closed = server.closed.subscribe();
    timeout(DEADLINE, closed.wait_for(|closed| *closed == streams)).await.expect("closed streams").expect("a server");
}

#[tokio::test]
async fn values_of_every_type_round_trip() {
    let (_server, container) = start();
    let connection = open(&configure(&container)).await;

    let values = vec![
        Value::Integer(i64::MIN),
        Value::Real(0.5),
        Value::Text("\"é\0\n".to_owned()),
        Value::Blob(vec![0, 255]),
        Value::Blob(Vec::new()),
        Value::Null,
    ];
    let output = connection.execute("SELECT ? AS a, ?, ?, ?, ?, ?".to_owned(), values.clone()).await.expect("a row");
    assert_eq!(output.columns[0], "a");
    assert_eq!(format!("{:?}", output.batch.rows[0].values), format!("{values:?}"));
    assert_eq!(run(&connection, "SELECT 0.1 + 0.2").await, "Real(0.30000000000000004)");
}

#[tokio::test]
async fn infinite_number_is_an_error_and_not_null() {
    let (_server, container) = start();
    let connection = open(&configure(&container)).await;

    let sent = connection.execute("SELECT ?".to_owned(), vec![Value::Real(f64::INFINITY)]).await;
    assert!(matches!(sent, Err(Error::Libsql(LibsqlError::Infinite))));
    assert!(matches!(try_run(&connection, "SELECT 9e999").await, Err(Error::Libsql(LibsqlError::Infinite))));
}

#[tokio::test]
async fn rowid_and_changes_are_those_of_the_server() {
    let (_server, container) = start();
    let connection = open(&configure(&container)).await;

    run(&connection, "INSERT INTO t VALUES (1), (2), (3)").await;
    assert_eq!((connection.last_insert_rowid().await, connection.changes().await), (3, 3));
    run(&connection, "DELETE FROM t WHERE x = 1").await;
    assert_eq!((connection.last_insert_rowid().await, connection.changes().await), (3, 1));
}

#[tokio::test]
async fn transaction_spans_calls_and_survives_a_failed_statement() {
    let (_server, container) = start();
    let sqlite = configure(&container);
    let writer = open(&sqlite).await;
    let reader = open(&sqlite).await;

    run(&writer, "BEGIN").await;
    run(&writer, "INSERT INTO t VALUES (1)").await;
    assert_eq!(error(&writer, "INSERT INTO t VALUES (1)").await, "UNIQUE constraint failed: t.x");
    assert_eq!(run(&reader, "SELECT * FROM t").await, "");

    run(&writer, "COMMIT").await;
    assert_eq!(run(&reader, "SELECT * FROM t").await, "Integer(1)");
}

#[tokio::test]
async fn dropped_connection_closes_its_stream_and_rolls_back() {
    let (server, container) = start();
    let sqlite = configure(&container);
    let connection = open(&sqlite).await;
    run(&connection, "BEGIN").await;
    run(&connection, "INSERT INTO t VALUES (1)").await;

    drop(connection);
    wait_until_closed(&server, 1).await;
    assert_eq!(run(&open(&sqlite).await, "INSERT INTO t VALUES (1) RETURNING x").await, "Integer(1)");
}

#[tokio::test]
async fn stream_of_a_cancelled_call_is_closed() {
    let (server, container) = start();
    let blocker = rusqlite::Connection::open(server.path()).expect("open the database");
    blocker.execute_batch("BEGIN IMMEDIATE").expect("take the lock");

    let connection = open(&configure(&container)).await;
    let mut requests = server.requests.subscribe();
    tokio::select! {
        result = try_run(&connection, "BEGIN IMMEDIATE") => panic!("the statement did not wait: {result:?}"),
        _ = requests.changed() => {}
    }

    drop(connection);
    drop(blocker);
    wait_until_closed(&server, 1).await;
}

#[tokio::test]
async fn closed_stream_is_replaced_outside_a_transaction() {
    let (server, container) = start();
    let connection = open(&configure(&container)).await;

    run(&connection, "INSERT INTO t VALUES (1)").await;
    server.expire_streams();
    run(&connection, "INSERT INTO t VALUES (2)").await;
    server.restart();
    assert_eq!(run(&connection, "SELECT count(*) FROM t").await, "Integer(2)");
}

#[tokio::test]
async fn statements_of_a_lost_transaction_fail_until_rollback() {
    let (server, container) = start();
    let connection = open(&configure(&container)).await;
    run(&connection, "BEGIN").await;
    run(&connection, "INSERT INTO t VALUES (1)").await;

    server.expire_streams();
    let result = try_run(&connection, "INSERT INTO t VALUES (2)").await;
    assert!(matches!(result, Err(Error::Libsql(LibsqlError::StreamClosed))));
    for sql in ["INSERT INTO t VALUES (3)", "ROLLBACK TO a", "COMMIT"] {
        assert!(matches!(try_run(&connection, sql).await, Err(Error::Libsql(LibsqlError::TransactionLost))), "{sql}");
    }

    run(&connection, "rollback;").await;
    assert_eq!(run(&connection, "SELECT count(*) FROM t").await, "Integer(0)");
}

#[tokio::test]
async fn stream_continues_at_the_base_url() {
    let (server, container) = start();
    let connection = open(&configure(&container)).await;

    *server.base_url.lock() = Some("http://db-2:8080".to_owned());
    run(&connection, "SELECT 1").await;
    *server.base_url.lock() = None;
    run(&connection, "SELECT 2").await;
    run(&connection, "SELECT 3").await;

    let hosts: Vec<_> = container.host.requests.lock().iter().map(|it| it.uri().host().map(str::to_owned)).collect();
    assert_eq!(hosts.into_iter().flatten().collect::<Vec<_>>(), ["db", "db-2", "db-2"]);
}

#[tokio::test]
async fn schema_file_runs_once_per_database() {
    let server = TestServer::new();
    let dump = "BEGIN TRANSACTION; CREATE TABLE t (x); INSERT INTO t VALUES (';'); COMMIT;";
    for _ in 0..2 {
        let container = with_schema(client_of(&server, TOKEN), dump);
        assert_eq!(run(&open(&configure(&container)).await, "SELECT * FROM t").await, r#"Text(";")"#);
    }
}

#[tokio::test]
async fn schema_file_enforces_foreign_keys_only_if_it_turns_them_on() {
    let rows = "CREATE TABLE users (id PRIMARY KEY); CREATE TABLE orders (id REFERENCES users ON DELETE CASCADE);
        INSERT INTO users VALUES (1); INSERT INTO orders VALUES (1);";
    let rebuild = "CREATE TABLE new AS SELECT * FROM users; DROP TABLE users; ALTER TABLE new RENAME TO users;";

    for (file, orders) in [
        (format!("{rows} {rebuild}"), "Integer(1)"),
        (format!("PRAGMA foreign_keys = ON; {rows} {rebuild}"), "Integer(1)"),
        (format!("PRAGMA foreign_keys = ON; {rows} DELETE FROM users;"), "Integer(0)"),
    ] {
        let container = with_schema(client_of(&TestServer::new(), TOKEN), &file);
        assert_eq!(run(&open(&configure(&container)).await, "SELECT count(*) FROM orders").await, orders, "{file}");
    }

    let mixed = format!("{rows} PRAGMA foreign_keys = ON; DELETE FROM users;");
    let container = with_schema(client_of(&TestServer::new(), TOKEN), &mixed);
    let error = open_error(&configure(&container), "default").await.to_string();
    assert!(error.contains("libSQL cannot enforce foreign keys for only a part of a file"), "{error}");
}

#[tokio::test]
async fn failed_schema_file_leaves_no_trace() {
    let server = TestServer::new();
    let container =
        with_schema(client_of(&server, TOKEN), "CREATE TABLE t (x); COMMIT; INSERT INTO missing VALUES (1)");

    let error = open_error(&configure(&container), "default").await.to_string();
    assert_eq!(error, "failed to apply /schema/default.sql: no such table: missing");
    wait_until_closed(&server, 1).await;

    let container = client_of(&server, TOKEN);
    assert_eq!(run(&open(&configure(&container)).await, "SELECT count(*) FROM sqlite_schema").await, "Integer(0)");
}

#[tokio::test]
async fn migrations_run_once_and_a_failure_names_its_line() {
    let mut container = with_migrations(client_of(&TestServer::new(), TOKEN));
    let rebuild = ("2_rebuild.sql", REBUILD);
    let delete = ("3_delete.sql", "DELETE FROM users WHERE id = 2");

    let error = deploy(&mut container, &[TABLES, ("2_bad.sql", "DELETE FROM orders;\nDROP TABLE missing;")]).await;
    assert_eq!(error.unwrap_err(), "failed to apply /migrations/2_bad.sql: line 2: no such table: missing");
    let error = deploy(&mut container, &[TABLES, rebuild, delete]).await.unwrap_err();
    assert!(error.contains("libSQL cannot cascade a DELETE"), "{error}");

    deploy(&mut container, &[TABLES, rebuild]).await.unwrap();
    deploy(&mut container, &[TABLES, rebuild, delete]).await.unwrap();
    assert_eq!(query(&container, "default", "SELECT count(*) FROM orders").await, "Integer(2)");
}

#[tokio::test]
async fn wrong_token_is_reported_but_not_quoted() {
    let container = with_schema(client_of(&TestServer::new(), "hunter2"), "SELECT 1");

    let error = open_error(&configure(&container), "default").await.to_string();
    let log = container.host.log.lock().join("\n");
    for text in [error, log] {
        assert!(text.contains("rejected the token (401 Unauthorized: invalid credentials"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[tokio::test]
async fn errors_of_the_transport_name_their_cause() {
    let container = container("https://db:8443/?key=hunter2", TOKEN);
    container.host.responses.lock().extend([(502, "<h1>Bad Gateway</h1>\n"), (200, "<html>")]);
    let connection = open(&configure(&container)).await;

    for expected in [
        "the libSQL server responded with 502 Bad Gateway: <h1>Bad Gateway</h1>",
        "invalid response from the libSQL server: expected value at line 1 column 1",
        "failed to query the libSQL server db:8443: connection refused",
    ] {
        assert_eq!(error(&connection, "SELECT 1").await, expected);
    }
}

#[tokio::test]
async fn full_database_has_its_own_error() {
    let (_server, container) = start();
    let connection = open(&configure(&container)).await;
    run(&connection, "PRAGMA max_page_count = 4").await;

    let error = try_run(&connection, "INSERT INTO t VALUES (zeroblob(100000))").await.expect_err("a full database");
    assert_eq!(error.code(), Some(ErrorCode::DiskFull));
}

#[tokio::test]
async fn requests_and_results_count_against_the_memory_limit() {
    let (_server, container) = start();
    container.host.set_memory_limit(1 << 20);
    let connection = open(&configure(&container)).await;
    let is_out_of_memory = |error| matches!(error, Some(Error::Libsql(LibsqlError::Memory(_))));

    // Each of these characters takes six bytes in JSON.
    let escaped = Value::Text("\0".repeat(200_000));
    assert!(is_out_of_memory(connection.execute("SELECT ?".to_owned(), vec![escaped]).await.err()));
    // The response fits, but not together with its rows.
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT NULL FROM n";
    assert!(is_out_of_memory(try_run(&connection, rows).await.err()));

    let output = connection.execute("SELECT zeroblob(100000)".to_owned(), Vec::new()).await.expect("a row");
    assert!(container.host.reserved() >= 100_000);
    drop(output);
    assert_eq!(container.host.reserved(), 0);
}

#[test]
fn invalid_url_names_its_table() {
    let error = container("db:8080", TOKEN).configure(Sqlite::INTERFACES).err().expect("an error").to_string();
    assert!(error.contains("[sqlite_database.default]: url must start with https://"), "{error}");
}
