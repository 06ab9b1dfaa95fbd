//! An MQTT 5 client that publishes numbered QoS 1 messages. It sends each once, so it causes no duplicates itself.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    apps::App,
    broker,
    check::{Ack, Published},
};

/// The delay between two messages to an app. One message to each app causes eight commits in total.
const INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;
/// Version 5, a clean start, a keep-alive of 60 s, no properties, and the client ID.
const CONNECT_BODY: &[u8] = b"\x00\x04MQTT\x05\x02\x00\x3c\x00\x00\x07nemesis";
const SUCCESS: u8 = 0x00;
const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;

/// The record of each of [`App::ALL`].
pub type History = [Published; App::ALL.len()];

/// Publishes to all apps until it is cancelled.
pub async fn publish(history: watch::Sender<History>) {
    loop {
        // A broker that stays unreachable also keeps the apps from recovering, which is checked.
        let _ = publish_until_disconnected(&history).await;
        history.send_modify(|history| {
            for published in history {
                published.record_disconnect();
            }
        });
        sleep(INTERVAL).await;
    }
}

async fn publish_until_disconnected(history: &watch::Sender<History>) -> io::Result<()> {
    let mut stream = TcpStream::connect(broker::socket_address()).await?;
    exchange(&mut stream, CONNECT, CONNECT_BODY, CONNACK).await?;

    loop {
        for (index, app) in App::ALL.into_iter().enumerate() {
            let mut number = 0;
            history.send_modify(|history| number = history[index].next_number());

            // With one message in flight, the packet ID is always 1. The 0 is the length of the properties.
            let topic = app.topic();
            let payload = number.to_string();
            let body = [&[0, short_length(topic.as_bytes())][..], topic.as_bytes(), &[0, 1, 0], payload.as_bytes()];
            let response = exchange(&mut stream, PUBLISH_QOS_1, &body.concat(), PUBACK).await?;
            let ack = match response.get(2).copied().unwrap_or(SUCCESS) {
                SUCCESS => Ack::Success,
                NO_MATCHING_SUBSCRIBERS => Ack::NoSubscribers,
                _ => continue,
            };
            history.send_modify(|history| history[index].record_ack(number, ack));
        }
        sleep(INTERVAL).await;
    }
}

/// Sends a packet, and returns the body of the response. Both are shorter than 128 bytes.
async fn exchange(stream: &mut TcpStream, header: u8, body: &[u8], expected_header: u8) -> io::Result<Vec<u8>> {
    let round_trip = async {
        stream.write_all(&[&[header, short_length(body)][..], body].concat()).await?;
        if stream.read_u8().await? != expected_header {
            return Err(io::Error::other("unexpected packet"));
        }

        let mut response = vec![0; usize::from(stream.read_u8().await?)];
        stream.read_exact(&mut response).await?;
        Ok(response)
    };
    timeout(RESPONSE_TIMEOUT, round_trip).await?
}

fn short_length(bytes: &[u8]) -> u8 {
    u8::try_from(bytes.len()).expect("topics and payloads are short")
}
