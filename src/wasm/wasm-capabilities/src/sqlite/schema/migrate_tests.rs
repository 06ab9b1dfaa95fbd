use std::fs;

use futures::future::join_all;
use pod_annotations::{SQLITE_MIGRATIONS, SQLITE_MIGRATIONS_COPY};
use sha2::{Digest, Sha256, Sha384};

use super::{SchemaFiles, copies::Copies};
use crate::{
    sqlite::{
        SQLITE_SCHEMA,
        connection::Connection,
        tests::{configure, on_volume, run},
    },
    testing::TestContainer,
};

pub(in crate::sqlite) const TABLES: (&str, &str) = (
    "1_tables.sql",
    "CREATE TABLE users (id INTEGER PRIMARY KEY, name);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id REFERENCES users ON DELETE CASCADE);
    INSERT INTO users VALUES (1, 'a'), (2, 'b'); INSERT INTO orders VALUES (1, 1), (2, 1), (3, 2);",
);
/// In the form that Prisma generates.
pub(in crate::sqlite) const REBUILD: &str = "PRAGMA defer_foreign_keys=ON; PRAGMA foreign_keys=OFF;
    CREATE TABLE new_users (id INTEGER PRIMARY KEY, name TEXT NOT NULL); INSERT INTO new_users SELECT * FROM users;
    DROP TABLE users; ALTER TABLE new_users RENAME TO users;
    PRAGMA foreign_keys=ON; PRAGMA defer_foreign_keys=OFF;";
const ORDER: (&str, &str) = ("2_order.sql", "INSERT INTO orders (user_id) VALUES (2)");
const COUNT: &str = "SELECT count(*) FROM orders";

pub(in crate::sqlite) fn with_migrations(container: TestContainer) -> TestContainer {
    container.volume("/migrations", true).annotation(SQLITE_MIGRATIONS.key, "/migrations")
}

/// Replaces the files, and starts three new replicas at once. Returns the error of the first.
pub(in crate::sqlite) async fn deploy(container: &mut TestContainer, files: &[(&str, &str)]) -> Result<(), String> {
    let dir = container.host.path("/migrations");
    fs::remove_dir_all(&dir).expect("delete files");
    for (path, sql) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("create dir");
        fs::write(path, sql).expect("write file");
    }

    let replicas = [(); 3].map(|()| {
        container.scratch_dir.push("next");
        SchemaFiles::of(&configure(container)).expect("the Pod has migrations")
    });
    let results = join_all(replicas.iter().map(SchemaFiles::apply_all)).await;
    results.into_iter().try_for_each(|result| result.map_err(|error| error.to_string()))
}

/// Runs a statement without applying migrations.
pub(in crate::sqlite) async fn query(container: &TestContainer, database: &str, sql: &str) -> String {
    run(&Connection::open_for_schema(configure(container), database).await.expect("open database"), sql).await
}

fn databases(container: &TestContainer) -> Vec<String> {
    let entries = fs::read_dir(container.host.path("/data")).expect("list volume");
    let names = entries.map(|entry| entry.expect("read entry").file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter_map(|name| Some(name.strip_suffix(".db")?.to_owned())).collect();
    names.sort();
    names
}

#[tokio::test]
async fn each_file_runs_once_in_numeric_order() {
    let mut container = with_migrations(on_volume());
    let last =
        ("10_double/migration.sql", "-- no-transaction\nINSERT INTO orders SELECT NULL, user_id FROM orders; VACUUM");
    let files = [TABLES, ORDER, last, ("2_order.down.sql", "DROP TABLE orders"), ("README.md", "")];

    // The second version is a rollback.
    for version in [&files[..], &files[..1], &files[..]] {
        deploy(&mut container, version).await.unwrap();
        assert_eq!(query(&container, "default", COUNT).await, "Integer(8)");
    }
}

#[tokio::test]
async fn failure_undoes_the_whole_batch_and_keeps_the_previous_copy() {
    let mut container = with_migrations(on_volume());
    deploy(&mut container, &[TABLES]).await.unwrap();
    assert_eq!(databases(&container), ["default"]);
    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();

    let clear = ("3_clear.sql", "DELETE FROM orders");
    let error = deploy(&mut container, &[TABLES, ORDER, clear, ("4_bad.sql", "\nDROP TABLE missing;")]).await;
    assert_eq!(error.unwrap_err(), "failed to apply /migrations/4_bad.sql: line 2: no such table: missing");
    assert_eq!(query(&container, "default", COUNT).await, "Integer(4)");
    assert_eq!(databases(&container), ["default", "default.before-migration-2"]);
    assert_eq!(query(&container, "default.before-migration-2", COUNT).await, "Integer(3)");

    deploy(&mut container, &[TABLES, ORDER, clear]).await.unwrap();
    assert_eq!(databases(&container), ["default", "default.before-migration-3"]);
    assert_eq!(query(&container, "default.before-migration-3", COUNT).await, "Integer(4)");
}

#[tokio::test]
async fn restart_takes_no_lock() {
    let mut container = with_migrations(on_volume());
    deploy(&mut container, &[TABLES]).await.unwrap();
    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();

    let sqlite = configure(&container);
    let _lock = Copies::of(&sqlite).unwrap().lock().await.unwrap();
    let writer = Connection::open_for_schema(sqlite.clone(), "default").await.unwrap();
    run(&writer, "BEGIN IMMEDIATE").await;
    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();
}

#[tokio::test]
async fn next_migration_deletes_a_leftover_copy() {
    let mut container = with_migrations(on_volume());
    deploy(&mut container, &[TABLES]).await.unwrap();
    fs::write(container.host.path("/data/default.before-migration-3.db"), "partial").unwrap();

    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();
    assert_eq!(databases(&container), ["default", "default.before-migration-2"]);
}

#[tokio::test]
async fn copy_that_does_not_fit_fails_before_any_change() {
    let mut container = with_migrations(on_volume()).size_limit(3 << 20);
    let large = ("2_large.sql", "CREATE TABLE large AS SELECT zeroblob(2000000)");
    deploy(&mut container, &[TABLES, large]).await.unwrap();

    let files = [TABLES, large, ("3_clear.sql", "DELETE FROM orders")];
    let error = deploy(&mut container, &files).await.unwrap_err();
    assert!(error.contains("disk is full") && error.contains(SQLITE_MIGRATIONS_COPY.key), "{error}");
    assert_eq!(query(&container, "default", COUNT).await, "Integer(3)");
    assert_eq!(databases(&container), ["default"]);

    let mut container = container.annotation(SQLITE_MIGRATIONS_COPY.key, "false");
    deploy(&mut container, &files).await.unwrap();
    assert_eq!(query(&container, "default", COUNT).await, "Integer(0)");
}

#[tokio::test]
async fn edited_or_renamed_file_is_rejected_but_not_other_line_endings() {
    let mut container = with_migrations(on_volume());
    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();

    let windows = format!("\u{feff}{}\r\n", TABLES.1.replace('\n', "\r\n"));
    deploy(&mut container, &[(TABLES.0, windows.as_str()), ORDER]).await.unwrap();
    for (file, message) in [((ORDER.0, "SELECT 1"), "was edited"), (("3_new.sql", ORDER.1), "would repeat 2_order")] {
        let error = deploy(&mut container, &[TABLES, file]).await.unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    assert_eq!(query(&container, "default", COUNT).await, "Integer(4)");
}

#[tokio::test]
async fn table_rebuild_keeps_rows_and_delete_cascades() {
    let deferred = "PRAGMA defer_foreign_keys = true; CREATE TABLE old AS SELECT * FROM users; DROP TABLE users;
        CREATE TABLE users (id INTEGER PRIMARY KEY, name); INSERT INTO users SELECT * FROM old;";
    let sqlx = format!("COMMIT; {REBUILD} BEGIN;");

    for rebuild in [REBUILD, deferred, sqlx.as_str(), include_str!("migrations/drizzle-3.sql")] {
        let mut container = with_migrations(on_volume());
        let files = [TABLES, ("2_rebuild.sql", rebuild), ("3_delete.sql", "DELETE FROM users WHERE id = 2")];
        deploy(&mut container, &files).await.unwrap();
        assert_eq!(query(&container, "default", COUNT).await, "Integer(2)", "{rebuild}");
    }
}

#[tokio::test]
async fn records_of_other_tools_are_adopted() {
    let sha256 = hex::encode(Sha256::digest(TABLES.1));
    let sha384 = hex::encode(Sha384::digest(TABLES.1));
    for record in [
        "d1_migrations AS SELECT 1 id, '1_tables.sql' name".to_owned(),
        format!("__drizzle_migrations AS SELECT NULL id, '{sha256}' hash, 1 created_at"),
        format!(
            "_prisma_migrations AS SELECT '1_tables' migration_name, '{sha256}' checksum, 1 finished_at, NULL rolled_back_at"
        ),
        format!("_sqlx_migrations AS SELECT 1 version, true success, x'{sha384}' checksum"),
    ] {
        let mut container = with_migrations(on_volume());
        for statement in TABLES.1.split_inclusive(';') {
            query(&container, "default", statement).await;
        }
        query(&container, "default", &format!("CREATE TABLE {record}")).await;

        deploy(&mut container, &[TABLES, ORDER]).await.expect(&record);
        assert_eq!(query(&container, "default", COUNT).await, "Integer(4)", "{record}");
    }
}

#[tokio::test]
async fn schema_file_can_become_the_first_migration() {
    let mut container = with_migrations(on_volume()).volume("/schema", true).annotation(SQLITE_SCHEMA.key, "/schema");
    fs::write(container.host.path("/schema/default.sql"), TABLES.1).unwrap();

    deploy(&mut container, &[TABLES, ORDER]).await.unwrap();
    assert_eq!(query(&container, "default", COUNT).await, "Integer(4)");
}

#[tokio::test]
async fn record_and_copy_of_the_first_release_are_read() {
    let mut container = with_migrations(on_volume());
    for statement in include_str!("record-v1.sql").trim_end().split_inclusive(';') {
        query(&container, "default", statement).await;
    }
    query(&container, "default.before-migration-2", "CREATE TABLE a (x)").await;
    let first = ("1_a.sql", "CREATE TABLE a (x);\n");
    let second = ("2_b.sql", "CREATE TABLE b (x);");

    let error = deploy(&mut container, &[first, second, ("3_c.sql", "DROP TABLE c;")]).await.unwrap_err();
    assert!(error.contains("3_c.sql: line 1"), "{error}");
    assert_eq!(databases(&container), ["default", "default.before-migration-2"]);

    deploy(&mut container, &[first, second, ("3_c.sql", "DROP TABLE b;")]).await.unwrap();
    assert_eq!(databases(&container), ["default", "default.before-migration-3"]);
}

#[tokio::test]
async fn open_connection_keeps_working_after_a_migration() {
    let mut container = with_migrations(on_volume());
    deploy(&mut container, &[TABLES]).await.unwrap();
    let old = Connection::open(configure(&container), "default".to_owned()).await.unwrap();
    run(&old, COUNT).await;

    let files = [TABLES, ("2_rebuild.sql", REBUILD)];
    let writes = async {
        for _ in 0..50 {
            run(&old, "INSERT INTO orders (user_id) SELECT min(id) FROM users").await;
        }
    };
    let (result, ()) = tokio::join!(deploy(&mut container, &files), writes);
    result.unwrap();
    assert_eq!(run(&old, COUNT).await, "Integer(53)");
}
