//! `migrations` has the output of drizzle-kit 0.31, Alembic 1.20 and Django 5.2 for changes to the tables `users` and `orders`.

use std::{fs, os::unix::fs::symlink};

use crate::{
    sqlite::{
        SQLITE_SCHEMA,
        tests::{configure, on_volume, open, open_error, run},
    },
    testing::TestContainer,
};

const TABLES: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id REFERENCES users ON DELETE CASCADE);";
const ROWS: &str = "INSERT INTO users VALUES (1, 'a'), (2, 'b'); INSERT INTO orders VALUES (1, 1), (2, 1), (3, 2);";

/// Mounts `sql` as `default.sql`, with the symlinks of a ConfigMap.
pub(in crate::sqlite) fn with_schema(sql: impl AsRef<[u8]>) -> TestContainer {
    let container = on_volume().volume("/schema", true).annotation(SQLITE_SCHEMA.key, "/schema");
    fs::create_dir(container.host.path("/schema/..data")).expect("create dir");
    symlink("..data/default.sql", container.host.path("/schema/default.sql")).expect("create symlink");
    write_schema(&container, sql);
    container
}

fn write_schema(container: &TestContainer, sql: impl AsRef<[u8]>) {
    fs::write(container.host.path("/schema/..data/default.sql"), sql).expect("write schema");
}

/// Deploys each of `files` in turn, and returns the container of the last.
async fn deploy(files: &[&str]) -> TestContainer {
    let mut container = with_schema("");
    for file in files {
        container.scratch_dir.push("next");
        write_schema(&container, file);
        open(&configure(&container)).await;
    }
    container
}

/// Returns the settings, definitions and rows of a database, without the record of its schema files.
fn dump(database: &rusqlite::Connection) -> Vec<String> {
    let rows = |sql: &str| -> Vec<String> {
        let mut statement = database.prepare(sql).expect(sql);
        let rows = statement.query_map([], |row| Ok(format!("{row:?}"))).expect(sql);
        rows.collect::<Result<_, _>>().expect(sql)
    };
    let queries = [
        "SELECT * FROM pragma_page_size, pragma_auto_vacuum, pragma_encoding, pragma_user_version",
        "SELECT name, sql FROM sqlite_schema WHERE name != '_coracle_schema' ORDER BY name",
        "SELECT * FROM users",
        "SELECT * FROM orders",
    ];
    queries.into_iter().flat_map(rows).collect()
}

/// Compares the result of deploying `files` with that of running each on a connection with the defaults of `sqlite3`.
async fn assert_same_as_sqlite3(files: &[&str]) {
    // SQLite must be configured for guests before its first connection.
    let container = deploy(files).await;
    let actual = rusqlite::Connection::open(container.host.path("/data/default.db")).expect("open database");

    let open_reference = || rusqlite::Connection::open(container.host.path("/data/reference.db")).expect("open");
    for file in files {
        open_reference().execute_batch(&format!("PRAGMA foreign_keys = OFF; {file}")).expect(file);
    }
    assert_eq!(dump(&actual), dump(&open_reference()), "{files:#?}");
}

#[tokio::test]
async fn generated_table_rebuilds_have_the_same_effect_as_in_sqlite3() {
    for [tables, rebuild] in [
        [include_str!("migrations/drizzle-1.sql"), include_str!("migrations/drizzle-2.sql")],
        [include_str!("migrations/alembic-1.sql"), include_str!("migrations/alembic-2.sql")],
        [include_str!("migrations/django-1.sql"), include_str!("migrations/django-2.sql")],
    ] {
        assert_same_as_sqlite3(&[tables, ROWS, rebuild]).await;
    }
}

#[tokio::test]
async fn second_rebuild_of_a_file_keeps_rows_although_foreign_keys_are_on() {
    let files = [include_str!("migrations/drizzle-1.sql"), ROWS, include_str!("migrations/drizzle-3.sql")];
    let connection = open(&configure(&deploy(&files).await)).await;
    assert_eq!(run(&connection, "SELECT count(*) FROM orders").await, "Integer(3)");
}

#[tokio::test]
async fn pragmas_and_transactions_have_the_same_effect_as_in_sqlite3() {
    for file in [
        "DELETE FROM users WHERE id = 1",
        "PRAGMA foreign_keys = ON; DELETE FROM users WHERE id = 1",
        "PRAGMA main.foreign_keys('yes'); DELETE FROM users WHERE id = 1; PRAGMA foreign_keys = 0; DELETE FROM users",
        "PRAGMA foreign_keys = 1; DROP TABLE users; CREATE TABLE users (id INTEGER PRIMARY KEY)",
        "BEGIN; PRAGMA foreign_keys = ON; DELETE FROM users; COMMIT",
        "BEGIN; DELETE FROM orders; ROLLBACK; BEGIN; DELETE FROM users WHERE id = 2; END",
        "BEGIN; SAVEPOINT a; DELETE FROM orders; ROLLBACK TO a; DELETE FROM users; COMMIT",
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA mmap_size = 1; PRAGMA user_version = 7",
        "PRAGMA auto_vacuum = FULL; DELETE FROM orders; VACUUM;",
    ] {
        assert_same_as_sqlite3(&[TABLES, ROWS, file]).await;
    }

    let settings = "PRAGMA page_size = 8192; PRAGMA encoding = 'UTF-16le'; PRAGMA auto_vacuum = INCREMENTAL;";
    assert_same_as_sqlite3(&[&format!("{settings} {TABLES} {ROWS}")]).await;
}

#[tokio::test]
async fn pragmas_of_a_file_do_not_reach_the_guest() {
    let container = with_schema("PRAGMA foreign_keys = OFF; PRAGMA recursive_triggers = ON");
    let connection = open(&configure(&container)).await;
    let settings = run(&connection, "SELECT * FROM pragma_foreign_keys, pragma_recursive_triggers").await;
    assert_eq!(settings, "Integer(1) Integer(0)");
}

#[tokio::test]
async fn file_in_utf16_is_decoded() {
    let text = "\u{feff}CREATE TABLE t AS\r\nSELECT 'é' AS x;\r\n";
    let container = with_schema(Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)));
    assert_eq!(run(&open(&configure(&container)).await, "SELECT x FROM t").await, r#"Text("é")"#);
}

#[tokio::test]
async fn file_is_applied_once_for_each_content() {
    let container = with_schema("BEGIN; CREATE TABLE t (x); INSERT INTO t VALUES (1); COMMIT;");
    let restart = async || {
        let sqlite = configure(&container);
        let (connection, _) = tokio::join!(open(&sqlite), open(&sqlite));
        run(&connection, "SELECT * FROM t").await
    };
    assert_eq!(restart().await, "Integer(1)");
    assert_eq!(restart().await, "Integer(1)");

    write_schema(&container, "CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (2)");
    assert_eq!(restart().await, "Integer(1) Integer(2)");
}

#[tokio::test]
async fn file_that_would_reset_a_table_with_rows_is_rejected() {
    for name in ["orders", "ORDERS", "main.orders", "\"orders\"", "[orders]"] {
        let mut container = deploy(&[TABLES, ROWS]).await;
        container.scratch_dir.push("next");
        write_schema(&container, format!("-- Reset\nDROP TABLE IF EXISTS {name};\nCREATE TABLE {name} (id);"));

        let error = open_error(&configure(&container), "default").await.to_string();
        assert!(error.contains("line 2 would delete the rows of table \"orders\""), "{name}: {error}");
    }
}

#[tokio::test]
async fn file_may_reset_an_empty_table_and_rebuild_or_remove_any() {
    assert_same_as_sqlite3(&[TABLES, &format!("DROP TABLE IF EXISTS orders; DROP TABLE IF EXISTS users; {TABLES}")])
        .await;

    let rebuild = "CREATE TABLE old AS SELECT * FROM users; DROP TABLE IF EXISTS users; CREATE TABLE users (id, name);
        INSERT INTO users SELECT * FROM old";
    assert_same_as_sqlite3(&[TABLES, ROWS, rebuild, "DROP TABLE IF EXISTS old"]).await;
}

#[tokio::test]
async fn file_with_a_nul_is_rejected() {
    let container = with_schema("CREATE TABLE t (x);\nDELETE FROM t\0 WHERE false");
    let error = open_error(&configure(&container), "default").await.to_string();
    assert!(error.starts_with("failed to read /schema/default.sql: line 2 contains a NUL character"), "{error}");
}

#[tokio::test]
async fn failed_file_is_reported_and_leaves_no_changes() {
    for (rest, cause) in [
        ("COMMIT;\nCREATE TABEL u (x)", "line 3: near \"TABEL\": syntax error"),
        ("BEGIN;\nCREATE TABLE u (x);", "line 2: BEGIN has no COMMIT"),
        ("ROLLBACK;", "line 2: ROLLBACK has no BEGIN"),
        ("PRAGMA writable_schema=ON;", "line 2: writable_schema is not allowed; load this dump with `coracle sql`"),
        (&format!("{TABLES} PRAGMA foreign_keys = ON; INSERT INTO orders VALUES (1, 9)"), "line 3: FOREIGN KEY"),
    ] {
        let container = with_schema(format!("CREATE TABLE t (x);\n{rest}"));
        let sqlite = configure(&container);
        let error = open_error(&sqlite, "default").await.to_string();
        assert!(error.starts_with(&format!("failed to apply /schema/default.sql: {cause}")), "{error}");
        assert_eq!(*container.host.log.lock(), [format!("sqlite: {error}")]);

        write_schema(&container, "CREATE TABLE t (y)");
        run(&open(&sqlite).await, "SELECT y FROM t").await;
    }
}
