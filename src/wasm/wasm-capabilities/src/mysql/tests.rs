use test_support::{MariaDbServer, require_tool};

use super::*;
use crate::testing::TestContainer;

fn configure(container: &TestContainer) -> Mysql {
    Mysql::configure(&container.context(), &container.dyn_host()).expect("it has no settings")
}

/// Returns the rows or the error, as text.
async fn run(connection: &Connection, sql: &str, values: Vec<ParameterValue>) -> String {
    let result = connection.clone().query(sql.to_owned(), values).await;
    result
        .map_or_else(|error| format!("{error:?}"), |result| format!("{:?}", result.batch.rows).replace("DbValue::", ""))
}

#[tokio::test]
async fn values_round_trip_and_errors_leave_the_connection_usable() {
    require_tool!("mariadbd");
    use ParameterValue::{Binary, DbNull, Floating64, Int8, Str, Uint64};

    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let connection = configure(&container).open(&server.url()).await.expect("a connection");
    run(
        &connection,
        "CREATE TABLE t (a TINYINT, b BIGINT UNSIGNED, c DOUBLE, d TEXT, e BLOB, f INT, g DECIMAL(3,1), h DATETIME)",
        vec![],
    )
    .await;
    let values = vec![Int8(-1), Uint64(u64::MAX), Floating64(0.5), Str("🦀');--".into()), Binary(vec![255]), DbNull];
    assert_eq!(
        run(&connection, "INSERT INTO t VALUES (?, ?, ?, ?, ?, ?, 1.5, '2024-02-03 04:05:06')", values).await,
        "[]"
    );

    assert!(run(&connection, "SELECT * FROM missing", vec![]).await.contains("ERROR 1146"));
    assert!(run(&connection, "SELECT ?", vec![]).await.contains("BadParameter"));
    assert_eq!(run(&connection, "CREATE PROCEDURE p() BEGIN SELECT 'a'; SELECT 2; END", vec![]).await, "[]");
    assert_eq!(run(&connection, "CALL p()", vec![]).await, r#"[[Str("a")]]"#);
    assert_eq!(
        run(&connection, "SELECT * FROM t", vec![]).await,
        r#"[[Int8(-1), Uint64(18446744073709551615), Floating64(0.5), Str("🦀');--"), Binary([255]), DbNull, Str("1.5"), Str("2024-02-03 04:05:06")]]"#
    );

    container.host.set_memory_limit(1 << 20);
    assert!(run(&connection, "SELECT REPEAT('x', 2000000)", vec![]).await.contains("out of memory"));
    assert_eq!(container.host.reserved(), 0);
}

#[tokio::test]
async fn pooled_connection_is_reset() {
    require_tool!("mariadbd");
    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let mysql = configure(&container);
    let first = mysql.open(&server.url()).await.expect("a connection");
    for sql in ["CREATE TABLE t (a INT)", "SET @x = 1", "START TRANSACTION", "INSERT INTO t VALUES (1)"] {
        assert_eq!(run(&first, sql, vec![]).await, "[]");
    }
    let id = run(&first, "SELECT CONNECTION_ID()", vec![]).await;
    drop(first);
    mysql.pool.wait_until_unused().await;

    let second = mysql.open(&server.url()).await.expect("a connection");
    assert_eq!(run(&second, "SELECT CONNECTION_ID()", vec![]).await, id);
    assert_eq!(run(&second, "SELECT @x, COUNT(*) FROM t", vec![]).await, "[[DbNull, Int64(0)]]");
}

#[tokio::test]
async fn credentials_certificate_and_outbound_rules_are_checked() {
    require_tool!("mariadbd");
    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let mysql = configure(&container);
    let error = async |url: &str| format!("{:?}", mysql.open(url).await.err());
    let tls_url = format!("{}?ssl-mode=REQUIRED", server.url());

    assert!(error(&server.url().replace("secret", "wrong")).await.contains("Access denied"));
    assert!(error(&tls_url).await.contains("UnknownIssuer"));
    container.host.trust(&server.ca_pem);
    let connection = mysql.open(&tls_url).await.expect("a connection");
    assert!(run(&connection, "SHOW STATUS LIKE 'Ssl_version'", vec![]).await.contains("TLSv1"));
    container.host.denied_ports.lock().push(server.port);
    assert!(error(&server.url()).await.contains("allowed_outbound_hosts"));
}
