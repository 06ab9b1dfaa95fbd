use test_support::{MariaDbServer, require_tool};

use super::{options::SslMode, *};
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
        "CREATE TABLE t (a TINYINT, b BIGINT UNSIGNED, c DOUBLE, d TEXT, e BLOB, f INT, g DECIMAL(3,1), h DATETIME, i DATE)",
        vec![],
    )
    .await;
    let values = vec![Int8(-1), Uint64(u64::MAX), Floating64(0.5), Str("🦀');--".into()), Binary(vec![255]), DbNull];
    assert_eq!(
        run(&connection, "INSERT INTO t VALUES (?, ?, ?, ?, ?, ?, 1.5, '2024-02-03 04:05:06', '2026-01-02')", values)
            .await,
        "[]"
    );

    assert!(run(&connection, "SELECT * FROM missing", vec![]).await.contains("ERROR 1146"));
    assert!(run(&connection, "SELECT ?", vec![]).await.contains("BadParameter"));
    assert_eq!(run(&connection, "CREATE PROCEDURE p() BEGIN SELECT 'a'; SELECT 2; END", vec![]).await, "[]");
    assert_eq!(run(&connection, "CALL p()", vec![]).await, r#"[[Str("a")]]"#);
    assert_eq!(
        run(&connection, "SELECT * FROM t", vec![]).await,
        r#"[[Int8(-1), Uint64(18446744073709551615), Floating64(0.5), Str("🦀');--"), Binary([255]), DbNull, Str("1.5"), Str("2024-02-03 04:05:06"), Str("2026-01-02")]]"#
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
    let tls_url = format!("{}?ssl-mode=VERIFY_IDENTITY", server.url());

    assert!(error(&server.url().replace("secret", "wrong")).await.contains("Access denied"));
    assert!(error(&tls_url).await.contains("UnknownIssuer"));
    container.host.trust(&server.ca_pem);
    let connection = mysql.open(&tls_url).await.expect("a connection");
    assert!(run(&connection, "SHOW STATUS LIKE 'Ssl_version'", vec![]).await.contains("TLSv1"));
    container.host.denied_ports.lock().push(server.port);
    assert!(error(&server.url()).await.contains("allowed_outbound_hosts"));
}

#[tokio::test]
async fn new_and_reused_connections_have_the_same_settings() {
    require_tool!("mariadbd");
    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let mysql = configure(&container);
    let url = format!("{}?wait_timeout=777&prefer_socket=false", server.url());
    let sql = "SELECT CONNECTION_ID(), @@collation_connection, @@wait_timeout";

    let first = mysql.open(&url).await.expect("a connection");
    let settings = run(&first, sql, vec![]).await;
    assert!(settings.contains("(777)"), "{settings}");
    drop(first);
    mysql.pool.wait_until_unused().await;

    assert_eq!(run(&mysql.open(&url).await.expect("a connection"), sql, vec![]).await, settings);
}

/// MariaDB prepares `BEGIN`, but rejects these statements with the error that MySQL has for it.
#[tokio::test]
async fn statement_that_cannot_be_prepared_runs_as_text() {
    require_tool!("mariadbd");
    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let connection = configure(&container).open(&server.url()).await.expect("a connection");

    assert_eq!(run(&connection, "PREPARE s FROM 'SELECT 7, NULL'", vec![]).await, "[]");
    assert_eq!(run(&connection, "EXECUTE s", vec![]).await, r#"[[Str("7"), DbNull]]"#);
}

#[tokio::test]
async fn ssl_mode_selects_the_checks_of_the_certificate() {
    require_tool!("mariadbd");
    let server = MariaDbServer::start();
    let container = TestContainer::new();
    let mysql = configure(&container);
    // The certificate lacks this name.
    let url = server.url().replace("127.0.0.1", "localhost");
    let is_encrypted = async |mode: &str| {
        let connection = mysql.open(&format!("{url}?ssl-mode={mode}")).await.ok()?;
        Some(run(&connection, "SHOW STATUS LIKE 'Ssl_version'", vec![]).await.contains("TLSv1"))
    };

    assert_eq!(is_encrypted("DISABLED").await, Some(false));
    assert_eq!(is_encrypted("PREFERRED").await, None);
    assert_eq!(is_encrypted("REQUIRED").await, None);
    assert_eq!(is_encrypted("DISABLED&require_ssl=true&verify_ca=false").await, Some(true));
    let other_server = MariaDbServer::start();
    container.host.trust(&other_server.ca_pem);
    assert_eq!(is_encrypted("VERIFY_CA").await, None);
    container.host.trust(&server.ca_pem);
    assert_eq!(is_encrypted("VERIFY_CA").await, Some(true));
    assert_eq!(is_encrypted("VERIFY_IDENTITY").await, None);
}

#[test]
fn url_parameters_are_honoured_or_rejected() {
    let parse = |query: &str| Options::parse(&format!("mysql://db?{query}"));
    for (query, mode) in [
        ("require_ssl=false&tcp_nodelay=true&stmt_cache_size=0", SslMode::Disabled),
        ("require_ssl=true&verify_ca=false", SslMode::Unverified),
        ("require_ssl=true&verify_identity=false", SslMode::VerifyCa),
        ("require_ssl=true&ssl-mode=disabled", SslMode::VerifyIdentity),
        ("sslmode=true", SslMode::VerifyIdentity),
        ("ssl-mode=PREFERRED", SslMode::VerifyIdentity),
    ] {
        assert_eq!(parse(query).expect(query).ssl_mode, mode, "{query}");
    }

    for query in ["require_ssl=1", "secure_auth=false", "wait_timeout=1;DO 1"] {
        assert!(matches!(parse(query), Err(Error::UnsupportedValue(_))), "{query}");
    }
    assert!(matches!(parse("socket=/run/mysql"), Err(Error::InvalidUrl(_))));
}
