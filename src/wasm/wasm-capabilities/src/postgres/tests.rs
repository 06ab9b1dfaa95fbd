use std::time::Duration;

use proptest::{
    prelude::*,
    strategy::ValueTree,
    test_runner::{RngSeed, TestRunner},
};
use test_support::{PostgresServer, require_tool};
use tokio::{net::TcpListener, time::timeout};

use super::{
    v4::{
        DbValue, Interval, ParameterValue as Value,
        RangeBoundKind::{Exclusive, Inclusive},
    },
    *,
};
use crate::testing::TestContainer;

const DEADLINE: Duration = Duration::from_secs(30);

/// About 20 MB, which is more than the socket buffers hold.
const MANY_ROWS: &str = "SELECT repeat('x', 1000) FROM generate_series(1, 20000)";

struct Fixture {
    server: Arc<PostgresServer>,
    container: TestContainer,
    postgres: Postgres,
}

impl Fixture {
    fn new() -> Self {
        let container = TestContainer::new();
        let postgres = Postgres::configure(&container.context(), &container.dyn_host()).expect("valid configuration");
        Self { server: PostgresServer::shared(), container, postgres }
    }

    async fn open(&self) -> Connection {
        self.postgres.open(Target::parse(&self.server.url()).expect("valid URL")).await.expect("connect")
    }

    /// Returns a `key=value` connection string. It needs a `host` in `extra`.
    fn target(&self, extra: &str) -> Target {
        let address = format!("port={} user=app password=secret dbname=postgres {extra}", self.server.port);
        Target::parse(&address).expect(extra)
    }

    async fn connect_error(&self, target: Target) -> String {
        match self.postgres.open(target).await.map(drop) {
            Err(Error::ConnectionFailed(message)) => message,
            other => panic!("unexpected result: {other:?}"),
        }
    }

    /// Drops `connection`, and waits until the pool has reset or closed it.
    async fn release(&self, connection: Connection) {
        drop(connection);
        self.postgres.pool.wait_until_unused().await;
    }
}

async fn execute(connection: &Connection, sql: &str) -> u64 {
    connection.clone().execute(sql.to_owned(), Vec::new()).await.expect(sql)
}

async fn select(connection: &Connection, expression: &str, values: Vec<Value>) -> Result<DbValue, Error> {
    Ok(connection.clone().query(format!("SELECT {expression}"), values).await?.rows.remove(0).remove(0))
}

async fn text(connection: &Connection, expression: &str) -> String {
    match select(connection, &format!("({expression})::text"), Vec::new()).await {
        Ok(DbValue::Str(text)) => text,
        other => panic!("{expression}: {other:?}"),
    }
}

async fn count_rows(batches: &mut tokio::sync::mpsc::Receiver<crate::database::Batch<v4::Row>>) -> usize {
    let mut count = 0;
    while let Some(batch) = batches.recv().await {
        count += batch.rows.len();
    }
    count
}

#[tokio::test]
async fn every_value_type_matches_the_servers_text_form() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    let uuid = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11";
    let strings = [Some("a \"b\",\\".to_owned()), None, Some("NULL".to_owned())];

    for (ty, value, literal) in [
        ("bool", Value::Boolean(true), "true"),
        ("int2", Value::Int16(-2), "-2"),
        ("int4", Value::Int32(i32::MIN), "-2147483648"),
        ("int8", Value::Int64(i64::MAX), "9223372036854775807"),
        ("float4", Value::Floating32(f32::NEG_INFINITY), "-Infinity"),
        ("float8", Value::Floating64(1e-300), "1e-300"),
        ("varchar", Value::Str("é'".into()), "é'"),
        ("bytea", Value::Binary(vec![0, 255]), "\\x00ff"),
        ("date", Value::Date((2024, 2, 29)), "2024-02-29"),
        ("date", Value::Date((-43, 3, 15)), "0044-03-15 BC"),
        ("time", Value::Time((23, 59, 1, 5000)), "23:59:01.000005"),
        ("timestamp", Value::Datetime((1969, 7, 20, 20, 17, 0, 1000)), "1969-07-20 20:17:00.000001"),
        ("uuid", Value::Uuid(uuid.into()), uuid),
        ("jsonb", Value::Jsonb(br#"{"a": [1]}"#.into()), r#"{"a": [1]}"#),
        ("numeric", Value::Decimal("-0.00001200".into()), "-0.00001200"),
        ("numeric", Value::Decimal("NaN".into()), "NaN"),
        ("int4range", Value::RangeInt32((Some((1, Inclusive)), Some((5, Exclusive)))), "[1,5)"),
        ("int4range", Value::RangeInt32((Some((0, Inclusive)), Some((0, Exclusive)))), "empty"),
        ("int8range", Value::RangeInt64((None, Some((5, Exclusive)))), "(,5)"),
        ("numrange", Value::RangeDecimal((Some(("1.5".into(), Exclusive)), Some(("2".into(), Inclusive)))), "(1.5,2]"),
        ("int4[]", Value::ArrayInt32(vec![Some(1), None]), "{1,NULL}"),
        ("int8[]", Value::ArrayInt64(Vec::new()), "{}"),
        ("numeric[]", Value::ArrayDecimal(vec![Some("10000".into())]), "{10000}"),
        ("text[]", Value::ArrayStr(strings.into()), r#"{"a \"b\",\\",NULL,"NULL"}"#),
        ("interval", Value::Interval(Interval { micros: 1, days: -2, months: 3 }), "3 mons -2 days +00:00:00.000001"),
    ] {
        let sent = select(&connection, &format!("$1::{ty}::text"), vec![value.clone()]).await;
        assert!(matches!(&sent, Ok(DbValue::Str(text)) if text == literal), "{ty}: {sent:?}");

        let received = select(&connection, &format!("$1::text::{ty}"), vec![Value::Str(literal.into())]).await;
        assert_eq!(format!("{:?}", received.expect(ty)), format!("{value:?}").replace("ParameterValue", "DbValue"));
    }
}

#[tokio::test]
async fn values_convert_between_related_types() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    execute(&connection, "SET TIME ZONE 'Asia/Tokyo'").await;

    for (ty, value, expected) in [
        ("int8", Value::Int8(-1), "Int64(-1)"),
        ("\"char\"", Value::Int8(65), "Unsupported([65])"),
        ("timestamptz", Value::Timestamp(86_401), "Datetime((1970, 1, 2, 0, 0, 1, 0))"),
        ("time", Value::Time((23, 59, 59, 999_999_999)), "Time((23, 59, 59, 999999000))"),
        ("time", Value::Str("24:00".into()), "Time((24, 0, 0, 0))"),
        ("uuid", Value::DbNull, "DbNull"),
    ] {
        let received = select(&connection, &format!("$1::{ty}"), vec![value]).await.expect(ty);
        assert_eq!(format!("{received:?}"), format!("DbValue::{expected}"));
    }
}

#[tokio::test]
async fn decimals_decode_as_the_server_prints_them() {
    require_tool!("postgres");
    let mut runner = TestRunner::new(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() });
    let decimal = "-?[0019]{1,30}(\\.[0019]{1,30})?(e-?[0-9]{1,2})?";
    let decimals = (0..1000).map(|_| Some(decimal.new_tree(&mut runner).expect("valid pattern").current())).collect();

    let fixture = Fixture::new();
    let sql = "SELECT n, n::text FROM unnest($1::numeric[]) AS n".to_owned();
    let rows = fixture.open().await.query(sql, vec![Value::ArrayDecimal(decimals)]).await.expect("query").rows;
    assert_eq!(rows.len(), 1000);
    for row in rows {
        assert!(matches!(&row[..], [DbValue::Decimal(decoded), DbValue::Str(text)] if decoded == text), "{row:?}");
    }
}

#[tokio::test]
async fn errors_are_classified_and_leave_the_connection_usable() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    execute(&connection, "CREATE TEMP TABLE users (id int PRIMARY KEY)").await;

    let insert = connection.clone().execute("INSERT INTO users VALUES (1), (1)".to_owned(), Vec::new()).await;
    let Err(Error::QueryFailed(QueryError::DbError(error))) = insert else { panic!("{insert:?}") };
    assert_eq!((error.severity.as_str(), error.code.as_str()), ("ERROR", "23505"));
    assert_eq!(error.detail.as_deref(), Some("Key (id)=(1) already exists."));
    assert!(error.extras.contains(&("constraint".to_owned(), "users_pkey".to_owned())));

    for values in [Vec::new(), vec![Value::Binary(vec![0; 4])], vec![Value::Date((2023, 2, 29))]] {
        assert!(matches!(select(&connection, "$1::date", values).await, Err(Error::BadParameter(_))));
    }
    for expression in ["'infinity'::date", "'-infinity'::timestamp", "ARRAY[[1], [2]]"] {
        assert!(matches!(select(&connection, expression, Vec::new()).await, Err(Error::ValueConversionFailed(_))));
    }
    assert_eq!(execute(&connection, "INSERT INTO users VALUES (1), (2)").await, 2);
}

#[tokio::test]
async fn connection_is_reused_without_its_session_state() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    let pid = text(&connection, "pg_backend_pid()").await;
    for sql in [
        "CREATE TYPE mood AS ENUM ('calm')",
        "CREATE TYPE tone AS ENUM ('low')",
        "SELECT 'calm'::mood, pg_advisory_lock(1)",
        "CREATE TEMP TABLE leftover ()",
        "SET search_path = other",
        "SET ROLE pg_monitor",
    ] {
        execute(&connection, sql).await;
    }
    fixture.release(connection).await;

    let connection = fixture.open().await;
    assert_eq!(text(&connection, "pg_backend_pid()").await, pid);
    let state = "current_user, current_schema, to_regclass('leftover'), pg_advisory_unlock(1)";
    assert_eq!(text(&connection, state).await, "(app,public,,f)");
    // The client looks the new type up with a statement that it prepared before the reset.
    execute(&connection, "SELECT 'low'::tone").await;
}

#[tokio::test]
async fn connection_with_a_transaction_or_prepared_statement_is_closed() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let mut connection = fixture.open().await;
    for statements in [&["BEGIN", "CREATE TABLE uncommitted ()"][..], &["BEGIN", "bad"], &["PREPARE p AS SELECT 1"]] {
        let pid = text(&connection, "pg_backend_pid()").await;
        for sql in statements {
            assert_eq!(connection.clone().execute(sql.to_string(), Vec::new()).await.is_ok(), *sql != "bad");
        }
        fixture.release(connection).await;

        connection = fixture.open().await;
        assert_ne!(text(&connection, "pg_backend_pid()").await, pid, "{statements:?}");
    }
    assert_eq!(text(&connection, "to_regclass('uncommitted') IS NULL").await, "true");
}

#[tokio::test]
async fn deeply_nested_types_fail_only_their_statement() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    let nest = "DO $$ BEGIN
        CREATE DOMAIN d0 AS bytea;
        FOR n IN 1..1000 LOOP EXECUTE format('CREATE DOMAIN d%s AS d%s', n, n - 1); END LOOP;
    END $$";
    execute(&connection, nest).await;

    let result = select(&connection, "$1::d1000", vec![Value::DbNull]).await;
    assert!(matches!(&result, Err(Error::QueryFailed(QueryError::Text(text))) if text.contains("nested too deeply")));
    let result = select(&connection, "$1::d50", vec![Value::Binary(vec![1])]).await;
    assert!(matches!(&result, Ok(DbValue::Binary(bytes)) if bytes == &[1]), "{result:?}");
}

#[tokio::test]
async fn dropped_query_is_cancelled_on_the_server() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    let observer = fixture.open().await;
    let pid = text(&connection, "pg_backend_pid()").await;
    let sleeping = format!("EXISTS (SELECT FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'PgSleep')");
    let until = async |expected: &str| while text(&observer, &sleeping).await != expected {};

    tokio::select! {
        result = connection.execute("SELECT pg_sleep(120)".to_owned(), Vec::new()) => panic!("{result:?}"),
        () = until("true") => {}
    }
    timeout(DEADLINE, until("false")).await.expect("the query is cancelled");
}

#[tokio::test]
async fn stream_can_be_larger_than_the_memory_limit() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    fixture.container.host.set_memory_limit(4 << 20);
    let buffered = fixture.open().await.query(MANY_ROWS.to_owned(), Vec::new()).await.map(drop);
    assert!(matches!(&buffered, Err(Error::QueryFailed(QueryError::Text(text))) if text.contains("out of memory")));

    let mut rows = fixture.open().await.stream(MANY_ROWS.to_owned(), Vec::new()).await.expect("query");
    // The guest is slower than the server.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(count_rows(&mut rows.batches).await, 20_000);
    rows.result.await.expect("no error");
}

#[tokio::test]
async fn unread_stream_blocks_neither_its_result_nor_other_queries() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let connection = fixture.open().await;
    let stream = async || connection.clone().stream(MANY_ROWS.to_owned(), Vec::new()).await.expect("query");

    let mut rows = stream().await;
    timeout(DEADLINE, rows.result).await.expect("no deadlock").expect("no error");
    assert_eq!(count_rows(&mut rows.batches).await, 20_000);

    let mut rows = stream().await;
    assert_eq!(timeout(DEADLINE, text(&connection, "1")).await.expect("no deadlock"), "1");
    assert_eq!(count_rows(&mut rows.batches).await, 20_000);
}

#[tokio::test]
async fn stream_delivers_the_rows_before_an_error() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let sql = "SELECT 1 / (3 - n) FROM generate_series(1, 5) AS n".to_owned();
    let mut rows = fixture.open().await.stream(sql, Vec::new()).await.expect("query");

    assert_eq!(count_rows(&mut rows.batches).await, 2);
    assert!(matches!(rows.result.await, Err(Error::QueryFailed(QueryError::DbError(error))) if error.code == "22012"));
}

#[tokio::test]
async fn oversized_row_is_not_buffered() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    fixture.container.host.set_memory_limit(1 << 20);
    let result = fixture.open().await.execute("SELECT repeat('x', 4000000)".to_owned(), Vec::new()).await;
    assert!(matches!(&result, Err(Error::QueryFailed(QueryError::Text(text))) if text.contains("out of memory")));
}

#[tokio::test]
async fn tls_verifies_the_server_with_the_pods_ca_or_the_guests() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let is_encrypted = async |target| {
        let connection = fixture.postgres.open(target).await.expect("connect");
        text(&connection, "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()").await == "true"
    };

    let mut target = fixture.target("host=127.0.0.1 sslmode=verify-full channel_binding=require");
    assert!(fixture.connect_error(target.clone()).await.contains("UnknownIssuer; add the server's CA"));
    assert!(target.set_ca("not PEM").is_err());
    target.set_ca(&fixture.server.ca_pem).expect("valid CA");
    assert!(is_encrypted(target).await);

    fixture.container.host.trust(&fixture.server.ca_pem);
    assert!(is_encrypted(fixture.target("host=127.0.0.1")).await);
    assert!(!is_encrypted(fixture.target("host=127.0.0.1 sslmode=disable")).await);
    assert!(
        fixture.connect_error(fixture.target("host=db.test hostaddr=127.0.0.1")).await.contains("not valid for name")
    );
}

#[tokio::test]
async fn connection_errors_name_the_server_and_the_cause() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let server = format!("127.0.0.1:{}", fixture.server.port);
    fixture.release(fixture.open().await).await;

    let url = |suffix: &str| Target::parse(&format!("{}{suffix}", fixture.server.url())).expect("valid URL");
    let error = fixture.connect_error(url("&password=wrong")).await;
    assert!(error.starts_with(&format!("failed to connect to {server}: ")), "{error}");
    assert!(error.contains("password authentication failed"), "{error}");
    assert!(fixture.connect_error(url("&target_session_attrs=read-only")).await.ends_with("is not read-only"));

    fixture.container.host.denied_ports.lock().push(fixture.server.port);
    let error = fixture.connect_error(url("")).await;
    assert_eq!(error, format!("postgres://{server} is not in the component's allowed_outbound_hosts"));
}

#[tokio::test]
async fn silent_server_times_out_and_the_next_one_is_tried() {
    require_tool!("postgres");
    let fixture = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let silent = listener.local_addr().expect("address");

    let url = format!("{}&connect_timeout=2", fixture.server.url()).replace('@', &format!("@{silent},"));
    let connection = fixture.postgres.open(Target::parse(&url).expect("valid URL")).await.expect("connect");
    assert_eq!(text(&connection, "inet_server_port()").await, fixture.server.port.to_string());

    tokio::time::pause();
    let error = fixture.connect_error(Target::parse(&format!("postgres://app@{silent}")).expect("valid URL")).await;
    assert_eq!(error, format!("failed to connect to {silent}: timed out"));
}

#[test]
fn unsupported_connection_strings_are_rejected() {
    for (address, reason) in [
        ("host=/run/postgresql user=app password=hunter2", "Unix sockets"),
        ("postgres://app:hunter2@%2Frun%2Fpostgresql", "Unix sockets"),
        ("user=app password=hunter2", "host is missing"),
        ("host=db password=hunter2", "user is missing"),
        ("host=a,b,c port=1,2 user=app", "differ in length"),
        ("host=db user=app load_balance_hosts=random", "not supported"),
        ("postgres://app:hunter2@db?sslrootcert=/ca.pem", "unknown option `sslrootcert`"),
    ] {
        let Err(Error::ConnectionFailed(error)) = Target::parse(address) else { panic!("{address}") };
        assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
    }
}
