use std::time::Duration;

use test_support::{RedisServer, require_tool};
use tokio::{net::TcpListener, time::timeout};

use super::{
    bindings::{RedisParameter, RedisResult},
    *,
};
use crate::testing::TestContainer;

fn configure(container: &TestContainer) -> OutboundRedis {
    OutboundRedis::configure(&container.context(), &container.dyn_host()).expect("valid configuration")
}

async fn try_execute(connection: &Connection, command: &str) -> Result<Vec<RedisResult>, Error> {
    let mut words = command.split(' ');
    let name = words.next().expect("a command").to_owned();
    connection.clone().execute(name, words.map(|word| RedisParameter::Binary(word.into())).collect()).await
}

/// Runs `command` on a connection of its own, and returns the results separated by spaces.
async fn execute(redis: &OutboundRedis, url: &str, command: &str) -> String {
    let connection = redis.open(url.to_owned()).await.expect("connect");
    let results = try_execute(&connection, command).await.expect(command).into_iter().map(|result| match result {
        RedisResult::Nil => "nil".to_owned(),
        RedisResult::Status(status) => format!("+{status}"),
        RedisResult::Int64(integer) => format!(":{integer}"),
        RedisResult::Binary(bytes) => String::from_utf8(bytes).expect("UTF-8"),
    });
    results.collect::<Vec<_>>().join(" ")
}

/// Drops `connection`, and waits until the pool has kept or closed it.
async fn release(redis: &OutboundRedis, connection: Connection) {
    drop(connection);
    redis.pool.wait_until_unused().await;
}

#[tokio::test]
async fn execute_flattens_replies_of_both_protocols() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    execute(&redis, &server.url(), "HSET hash a 1").await;

    for url in [server.url(), format!("{}?protocol=resp3", server.url())] {
        assert_eq!(execute(&redis, &url, "HGETALL hash").await, "a 1");
        assert_eq!(execute(&redis, &url, "HMGET hash a b").await, "1 nil");
        assert_eq!(execute(&redis, &url, "EVAL return{1,{2,redis.call('PING')}} 0").await, ":1 :2 +PONG");
    }
}

#[tokio::test]
async fn server_error_leaves_the_connection_usable() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let connection = configure(&container).open(server.url()).await.expect("connect");
    connection.clone().sadd("set".into(), vec!["a".into()]).await.expect("SADD");

    let error = connection.clone().get("set".into()).await.expect_err("wrong type").to_string();
    assert!(error.contains("WRONGTYPE"), "{error}");
    assert_eq!(connection.smembers("set".into()).await.expect("SMEMBERS"), ["a"]);
}

#[tokio::test]
async fn tls_requires_a_trusted_certificate() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    let error = redis.open(server.tls_url()).await.err().expect("unknown CA").to_string();
    assert!(error.contains("invalid peer certificate"), "{error}");

    container.host.trust(&server.ca_pem);
    assert_eq!(execute(&redis, &server.tls_url(), "PING").await, "+PONG");
}

#[tokio::test]
async fn allowed_hosts_apply_to_pooled_connections() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    release(&redis, redis.open(server.url()).await.expect("connect")).await;

    container.host.denied_ports.lock().push(server.port);
    assert!(matches!(redis.open(server.url()).await, Err(Error::NotAllowed(_))));
    let expected = format!("redis: {} is not in the component's allowed_outbound_hosts", server.url());
    assert_eq!(*container.host.log.lock(), [expected]);
}

#[tokio::test]
async fn connection_is_reused_until_it_runs_execute() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    for _ in 0..3 {
        let connection = redis.open(server.url()).await.expect("connect");
        connection.clone().incr("count".into()).await.expect("INCR");
        release(&redis, connection).await;
    }
    assert!(execute(&redis, &server.url(), "INFO stats").await.contains("total_connections_received:1\r"));

    execute(&redis, &server.url(), "SELECT 1").await;
    redis.pool.wait_until_unused().await;
    assert_eq!(execute(&redis, &server.url(), "GET count").await, "3");
}

#[tokio::test]
async fn connection_that_the_server_closed_is_not_reused() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    release(&redis, redis.open(server.url()).await.expect("connect")).await;

    let other_url = format!("{}/1", server.url());
    assert_eq!(execute(&redis, &other_url, "CLIENT KILL TYPE normal").await, ":1");
    execute(&redis, &other_url, "PING").await;
    assert_eq!(execute(&redis, &server.url(), "PING").await, "+PONG");
}

#[tokio::test]
async fn dropped_blocking_command_closes_its_connection() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    let connection = redis.open(server.url()).await.expect("connect");
    assert!(timeout(Duration::from_millis(50), try_execute(&connection, "BLPOP list 0")).await.is_err());
    release(&redis, connection).await;

    let unblocked =
        async { while !execute(&redis, &server.url(), "INFO clients").await.contains("blocked_clients:0") {} };
    timeout(Duration::from_secs(30), unblocked).await.expect("the connection closes");
}

#[tokio::test]
async fn replies_count_against_the_memory_limit() {
    require_tool!("redis-server");
    let server = RedisServer::start();
    let container = TestContainer::new();
    let redis = configure(&container);
    container.host.set_memory_limit(1 << 20);
    execute(&redis, &server.url(), "SETRANGE large 2000000 x").await;

    let connection = redis.open(server.url()).await.expect("connect");
    assert!(matches!(connection.get("large".into()).await, Err(Error::Memory(_))));
}

#[tokio::test]
async fn silent_server_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let container = TestContainer::new();
    let connection = configure(&container).open(format!("redis://{address}")).await.expect("connect");

    tokio::time::pause();
    assert!(matches!(connection.get("key".into()).await, Err(Error::Timeout)));
    let error = configure(&container).open(format!("redis://:secret@{address}")).await.err().expect("no reply");
    assert_eq!(error.to_string(), format!("failed to connect to {address}: timed out"));
}
