//! Connections to Mosquitto, and to scripted brokers that run in memory with a paused clock.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::try_join_all;
use spin_app::MqttSource;
use test_support::{MqttBroker, require_tool};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader, duplex},
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Client, Options, Publishers, Triggers,
    connection::{Connection, Ending},
    filter::Filter,
    ledger::Ledger,
    packet::{Accepted, PINGREQ, PUBACK, Version},
    subscription::Subscription,
};
use crate::{
    broker::{BrokerError, Inbox, Message, Observer, tests::replica},
    testing::TestContainer,
};

#[derive(Default)]
struct Subscribed(Notify);

impl Observer for Subscribed {
    fn subscribed_with(&self, _: Option<String>) {
        self.0.notify_one();
    }

    fn standing_by(&self) {}

    fn warn(&self, _: &'static str, _: String) {}

    fn has_successor(&self) -> bool {
        false
    }
}

/// Subscribes with QoS 2 to a broker that responds to nothing but, optionally, pings. Returns the error.
async fn subscribe_to_silent_broker(responds_to_pings: bool) -> BrokerError {
    let (socket, mut broker) = duplex(1024);
    tokio::spawn(async move {
        let mut header = [0; 2];
        while broker.read_exact(&mut header).await.is_ok() {
            broker.read_exact(&mut vec![0; header[1].into()]).await.expect("read");
            if responds_to_pings && header == PINGREQ {
                broker.write_all(&[0xd0, 0]).await.expect("write");
            }
        }
    });

    let accepted = Accepted::default();
    let client =
        Client { socket: BufReader::new(Box::new(socket)), version: Version::V5, accepted, keep_alive_seconds: 30 };
    let filters = [Filter::new("in", "2").unwrap()];
    let host = TestContainer::new().dyn_host();
    let inboxes = [Inbox::new(host, Arc::new(Subscribed::default()), CancellationToken::new()).0];
    let ledger = Ledger::new();

    let connection = Connection::new(&client, &filters, &inboxes, &ledger);
    let subscribe = async { connection.subscribe().await.map(|_| Ending::Kept) };
    connection.run(client.socket, subscribe).await.err().expect("an error")
}

#[tokio::test(start_paused = true)]
async fn missing_suback_is_distinguished_from_a_frozen_broker() {
    let error = subscribe_to_silent_broker(true).await;
    assert_eq!(error.to_string(), "the broker sent no SUBACK within 10s; it may not support QoS 2, so try qos 1");

    let error = subscribe_to_silent_broker(false).await;
    assert!(matches!(error, BrokerError::Unresponsive(limit) if limit == Duration::from_secs(45)), "{error}");
}

/// Publishes 100 messages from 10 instances at once. Every QoS is used, and 2 is never repeated after an eviction.
async fn publish_concurrently(container: &TestContainer, address: &str) {
    let publishers = &Publishers::new(&container.context(), container.dyn_host());
    let instances = (0..10).map(|_| async move {
        let publisher = publishers.open(Options::new(address, "", "")?).await?;
        for number in 0..10 {
            publisher.publish(&Message { topic: "in".into(), ..Message::default() }, number % 3).await?;
        }
        Ok::<(), BrokerError>(())
    });
    try_join_all(instances).await.expect("every publication succeeds");
}

#[tokio::test]
async fn instances_with_one_client_id_do_not_evict_each_other() {
    require_tool!("mosquitto");
    let broker = MqttBroker::start();

    publish_concurrently(&TestContainer::new(), &format!("{}?client_id=app", broker.url())).await;
}

/// Returns a subscription to the topic `in`.
fn subscription(container: &TestContainer, address: &str) -> Subscription {
    let source: MqttSource = serde_json::from_value(serde_json::json!({"address": address, "topic": "in"})).unwrap();
    let mut triggers = Vec::new();
    let replica = replica();
    Triggers::add(&mut triggers, &source, "", 0, &replica).unwrap();
    Triggers::into_subscriptions(triggers, &replica, &container.context()).remove(0)
}

#[tokio::test]
async fn publisher_does_not_evict_the_trigger_with_its_client_id() {
    require_tool!("mosquitto");
    let broker = MqttBroker::start();
    let container = TestContainer::new();
    let address = format!("{}?client_id=app", broker.url());
    let subscription = subscription(&container, &address);
    let subscribed = Arc::new(Subscribed::default());
    let (inbox, mut deliveries) = Inbox::new(container.dyn_host(), subscribed.clone(), CancellationToken::new());
    let inboxes = [inbox];

    let round_trip = async {
        subscribed.0.notified().await;
        // This is more than the inbox holds, and nothing is handled until all are published.
        for _ in 0..10 {
            publish_concurrently(&container, &address).await;
        }
        for _ in 0..1000 {
            deliveries.recv().await.expect("a message").acknowledge();
        }
    };
    tokio::select! {
        result = subscription.run(&inboxes) => panic!("the trigger's connection has ended: {result:?}"),
        () = round_trip => {}
    }
}

#[tokio::test]
async fn backlog_ahead_of_the_suback_does_not_delay_readiness() {
    require_tool!("mosquitto");
    let broker = MqttBroker::start();
    let container = TestContainer::new();
    let subscribe_without_handling = async || {
        let subscription = subscription(&container, &format!("{}?client_id=app", broker.url()));
        let subscribed = Arc::new(Subscribed::default());
        let (inbox, _deliveries) = Inbox::new(container.dyn_host(), subscribed.clone(), CancellationToken::new());
        let inboxes = [inbox];
        tokio::select! {
            result = subscription.run(&inboxes) => panic!("the connection has ended: {result:?}"),
            result = timeout(Duration::from_secs(20), subscribed.0.notified()) => result.expect("readiness"),
        }
    };
    subscribe_without_handling().await;

    // Together, these are more than the inbox holds.
    let publishers = Publishers::new(&container.context(), container.dyn_host());
    let publisher = publishers.open(Options::new(&broker.url(), "", "").unwrap()).await.unwrap();
    let message = Message { topic: "in".into(), payload: vec![0; 1 << 20], ..Message::default() };
    for _ in 0..8 {
        publisher.publish(&message, 1).await.unwrap();
    }

    subscribe_without_handling().await;
}

#[tokio::test]
async fn publication_beyond_the_brokers_limits_fails_without_a_disconnect() {
    require_tool!("mosquitto");
    let broker = MqttBroker::start_with_listener("max_qos 1\nmax_packet_size 1000");
    let container = TestContainer::new();
    let address = format!("mqtt://app:secret@127.0.0.1:{}?client_id=app", broker.tls_port);
    let subscription = subscription(&container, &address);
    let subscribed = Arc::new(Subscribed::default());
    let (inbox, mut deliveries) = Inbox::new(container.dyn_host(), subscribed.clone(), CancellationToken::new());
    let inboxes = [inbox];

    let publish = async {
        subscribed.0.notified().await;
        let publishers = Publishers::new(&container.context(), container.dyn_host());
        let publisher = publishers.open(Options::new(&address, "", "").unwrap()).await.unwrap();
        let message = |bytes| Message { topic: "in".into(), payload: vec![0; bytes], ..Message::default() };

        for (bytes, qos, reason) in [(1000, 1, "limited to 1000 bytes"), (1, 2, "at most QoS 1")] {
            let error = publisher.publish(&message(bytes), qos).await.expect_err("beyond a limit");
            assert!(error.to_string().contains(reason), "{error}");
        }
        publisher.publish(&message(900), 1).await.unwrap();
        assert_eq!(deliveries.recv().await.expect("a message").message.payload.len(), 900);
    };
    tokio::select! {
        result = subscription.run(&inboxes) => panic!("the trigger's connection has ended: {result:?}"),
        () = publish => {}
    }
}

/// Drains a session whose broker sends `count` messages at `interval`, answers pings at once, and drops the rest on `UNSUBSCRIBE`.
/// Returns the number of handled messages, and the time of the unsubscription.
async fn drain_paced_broker(count: u16, interval: Duration, handling: Duration) -> (u16, Duration) {
    let (socket, broker) = duplex(1 << 16);
    let (mut reader, writer) = tokio::io::split(broker);
    let writer = tokio::sync::Mutex::new(writer);
    let started_at = Instant::now();
    let unsubscribed_at = OnceLock::new();
    let acknowledged = Notify::new();

    let respond = async {
        let mut header = [0; 2];
        while reader.read_exact(&mut header).await.is_ok() {
            reader.read_exact(&mut vec![0; header[1].into()]).await.expect("read");
            match header {
                PINGREQ => writer.lock().await.write_all(&[0xd0, 0]).await.expect("write"),
                [PUBACK, _] => acknowledged.notify_one(),
                _ => _ = unsubscribed_at.set(started_at.elapsed()),
            }
        }
    };
    // One message is in flight at a time.
    let send = async {
        for id in 1..=count {
            sleep(interval).await;
            if unsubscribed_at.get().is_some() {
                break;
            }
            let packet = Version::V311.publish(id, &Message { topic: "old".into(), ..Message::default() }, 1);
            writer.lock().await.write_all(&packet).await.expect("write");
            acknowledged.notified().await;
        }
    };

    let accepted = Accepted { is_resumed: true, ..Accepted::default() };
    let client =
        Client { socket: BufReader::new(Box::new(socket)), version: Version::V311, accepted, keep_alive_seconds: 30 };
    let filters = [Filter::new("new", "1").unwrap()];
    let (inbox, mut deliveries) =
        Inbox::new(TestContainer::new().dyn_host(), Arc::new(Subscribed::default()), CancellationToken::new());
    let inboxes = [inbox];
    let ledger = Ledger::new();
    let connection = Connection::new(&client, &filters, &inboxes, &ledger);

    let mut handled = 0;
    let handle = async {
        while let Some(delivery) = deliveries.recv().await {
            sleep(handling).await;
            delivery.acknowledge();
            handled += 1;
        }
    };
    let drain = async { Ok(connection.drain(&["old".to_owned()]).await) };
    tokio::select! {
        _ = async { tokio::join!(respond, send, handle) } => panic!("the connection has ended"),
        ending = connection.run(client.socket, drain) => assert!(ending.expect("no error") == Ending::Emptied),
    }
    (handled, *unsubscribed_at.get().expect("an UNSUBSCRIBE"))
}

#[tokio::test(start_paused = true)]
async fn paced_backlog_is_handled_before_the_unsubscription() {
    let interval = Duration::from_millis(100);
    assert_eq!(drain_paced_broker(1000, interval, Duration::ZERO).await.0, 1000);
    // This takes longer than the limit on waits.
    assert_eq!(drain_paced_broker(300, interval, Duration::from_secs(10)).await.0, 300);
}

#[tokio::test(start_paused = true)]
async fn live_traffic_does_not_keep_a_drained_session_subscribed() {
    for (interval, seconds_max) in [(Duration::from_secs(1), 10), (Duration::from_millis(100), 601)] {
        let (_, unsubscribed_at) = drain_paced_broker(u16::MAX, interval, Duration::ZERO).await;
        assert!(unsubscribed_at < Duration::from_secs(seconds_max), "{interval:?}: {unsubscribed_at:?}");
    }
}
