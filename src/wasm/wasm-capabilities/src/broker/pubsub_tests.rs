//! NATS and Redis connections. Scripted servers run in memory, with a paused clock.

use std::{sync::Arc, time::Duration};

use test_support::{NatsServer, require_tool};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex},
    net::TcpListener,
    sync::mpsc::UnboundedReceiver,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{BrokerError, Delivery, Inbox, Message, Observer, heartbeat::RESPONSE_TIMEOUT, nats, redis};
use crate::testing::TestContainer;

const SECOND: Duration = Duration::from_secs(1);
const PIPE_BYTES: usize = 1 << 20;

struct Unobserved;

impl Observer for Unobserved {
    fn subscribed_with(&self, _: Option<String>) {}

    fn standing_by(&self) {}

    fn warn(&self, _: &'static str, _: String) {}

    fn has_successor(&self) -> bool {
        false
    }
}

fn inbox() -> (Inbox, UnboundedReceiver<Delivery>) {
    Inbox::new(TestContainer::new().dyn_host(), Arc::new(Unobserved), CancellationToken::new())
}

fn nats_subscription() -> nats::Subscription {
    nats::Subscription::new("server", "s", "").expect("valid settings")
}

fn redis_subscription() -> redis::Subscription {
    redis::Subscription::new("rediss://:hunter2@server", "c").expect("valid settings")
}

/// Returns a connection to a server that sends `greeting`, and then the response to each line that `script` lists.
fn server(greeting: &'static str, script: &'static [(&'static str, &'static str)]) -> DuplexStream {
    let (client, server) = duplex(PIPE_BYTES);
    tokio::spawn(async move {
        let mut lines = BufReader::new(server).lines();
        lines.get_mut().write_all(greeting.as_bytes()).await.expect("write");
        while let Ok(Some(line)) = lines.next_line().await {
            if let Some((_, response)) = script.iter().find(|(request, _)| *request == line) {
                lines.get_mut().write_all(response.as_bytes()).await.expect("write");
            }
        }
    });
    client
}

async fn assert_unresponsive(connection: impl Future<Output = Result<(), BrokerError>>) {
    let result = timeout(RESPONSE_TIMEOUT + SECOND, connection).await;
    assert!(matches!(result, Ok(Err(BrokerError::Unresponsive(_)))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn frozen_server_fails_the_subscription() {
    let (inbox, _deliveries) = inbox();
    for greeting in ["", "PONG\r\n", "PONG\r\nMSG s 1 9\r\nhalf"] {
        assert_unresponsive(nats_subscription().consume(server(greeting, &[]), "", &inbox, &inbox.stop)).await;
    }
    for greeting in ["", "*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$9\r\nhalf"] {
        assert_unresponsive(redis_subscription().consume(server(greeting, &[]), &inbox, &inbox.stop)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_nats_subscription_fails() {
    let (inbox, _deliveries) = inbox();
    assert_unresponsive(nats_subscription().consume(server("", &[("PING", "INFO {}\r\n")]), "", &inbox, &inbox.stop))
        .await;
}

#[tokio::test(start_paused = true)]
async fn idle_subscriptions_last_until_they_are_stopped() {
    let (inbox, _deliveries) = inbox();
    let nats_server = server("", &[("PING", "PONG\r\n")]);
    let redis_server = server(
        "",
        &[
            ("SUBSCRIBE", "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n"),
            ("UNSUBSCRIBE", "*3\r\n$11\r\nunsubscribe\r\n$1\r\nc\r\n:0\r\n"),
        ],
    );
    let stop = async {
        sleep(305 * SECOND).await;
        inbox.stop.cancel();
        Ok(())
    };

    let nats = nats_subscription();
    let redis = redis_subscription();
    tokio::try_join!(
        nats.consume(nats_server, "", &inbox, &inbox.stop),
        redis.consume(redis_server, &inbox, &inbox.stop),
        stop
    )
    .expect("a clean end");
}

#[tokio::test(start_paused = true)]
async fn nats_subscription_sends_pongs_behind_a_full_inbox() {
    let (inbox, _deliveries) = inbox();
    let (client, mut server) = duplex(PIPE_BYTES);
    server.write_all(format!("PONG\r\n{}", "MSG s 1 0\r\n\r\n".repeat(5000)).as_bytes()).await.expect("write");
    let expect_pongs = async {
        let mut lines = BufReader::new(server).lines();
        let start = Instant::now();
        let mut last_pong = start;
        while start.elapsed() < 2 * RESPONSE_TIMEOUT {
            let line = lines.next_line().await.expect("read");
            assert!(last_pong.elapsed() < SECOND);
            if line.as_deref() == Some("PONG") {
                last_pong = Instant::now();
            }
        }
    };

    let subscription = nats_subscription();
    tokio::select! {
        result = subscription.consume(client, "", &inbox, &inbox.stop) => panic!("the subscription ended: {result:?}"),
        () = expect_pongs => {}
    }
}

#[tokio::test]
async fn nats_client_passes_over_a_frozen_server() {
    require_tool!("nats-server");
    let healthy = NatsServer::start();
    let frozen = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let list = format!("{},{}", frozen.local_addr().expect("an address"), healthy.url());
    let servers = nats::Servers::parse(&list).expect("a valid list");

    let mut client = servers.connect(&*TestContainer::new().dyn_host()).await.expect("a connection");
    client.publish(&Message { topic: "s".to_owned(), ..Message::default() }).await.expect("a publication");
}

#[tokio::test]
async fn nats_list_reports_a_rejection_among_outages() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        for greeting in ["", "another protocol\r\n", ""] {
            let (mut socket, _) = listener.accept().await.expect("accept");
            socket.write_all(greeting.as_bytes()).await.expect("write");
        }
    });
    let servers = nats::Servers::parse(&format!("{address},{address},{address}")).expect("a valid list");

    let error = servers.connect(&*TestContainer::new().dyn_host()).await.err().expect("an error");
    assert!(error.is_rejection(), "{error}");
}

#[test]
fn nats_list_is_split_outside_credentials() {
    for (list, expected) in [
        ("a, tls://b:1", "nats://a:4222,tls://b:1"),
        ("nats://u:p,q@a,nats://u:p,q@b", "nats://a:4222,nats://b:4222"),
        ("u:p@a,u:p@b", "nats://a:4222,nats://b:4222"),
    ] {
        assert_eq!(nats::Servers::parse(list).expect(list).to_string(), expected);
    }
}

#[test]
fn nkey_seed_is_rejected() {
    let error = nats::Servers::parse(&format!("nats://SU{}@a", "A".repeat(56))).err().expect("an error");
    assert!(error.to_string().contains("NKeys"), "{error}");
}

#[test]
fn redis_subscription_shows_its_scheme() {
    assert_eq!(redis_subscription().to_string(), r#""c" on rediss://server:6379"#);
}
