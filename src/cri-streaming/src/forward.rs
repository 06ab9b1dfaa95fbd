//! Connections to ports of a pod, several over one connection of the client.
//!
//! | | WebSocket | SPDY |
//! |---|---|---|
//! | protocol | `v4.channel.k8s.io`, also in base64 or without a name | `portforward.k8s.io` |
//! | a connection | two channels a port, one connection each | two streams, with the same `requestID` |
//!
//! `kubectl` speaks the second, in messages of a WebSocket connection (`SPDY/3.1+portforward.k8s.io`), which the kubelet
//! takes it out of.

use std::{collections::HashMap, future::pending, io, sync::Arc};

use futures::future::BoxFuture;
use http::{HeaderMap, Response, StatusCode, header::SEC_WEBSOCKET_PROTOCOL};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncWriteExt, copy},
    net::TcpStream,
    task::JoinSet,
};

use crate::{
    command::{V4, V4_TEXT, unknown},
    pipes::{Incoming, Outgoing},
    spdy::{Session, Stream},
    upgrade::{self, SPDY, STREAM_PROTOCOL, refusal},
    websocket::{self, Channels},
};

/// What the streams mean over SPDY.
pub const PROTOCOL: &str = "portforward.k8s.io";
/// The same in messages of a WebSocket connection.
pub const TUNNELLED: &str = "SPDY/3.1+portforward.k8s.io";

/// The protocols over WebSocket.
const CHANNELS: [&str; 3] = [V4, V4_TEXT, ""];

/// Streams whose other half has not come: one of each connection that is just being made.
const HALVES_MAX: usize = 256;

/// Connections that a client has at the same time. Each takes a descriptor of the runtime, which others need too.
const CONNECTIONS_MAX: usize = 1000;

/// Connects to a port of the pod.
pub type Dial = Arc<dyn Fn(u16) -> BoxFuture<'static, io::Result<TcpStream>> + Send + Sync>;

/// Agrees to forward connections to the pod's ports, or refuses. They are forwarded once the answer is sent, until the
/// client is gone. `ports` are those that a client of WebSocket asked for.
pub fn accept(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    ports: Vec<u16>,
    dial: Dial,
) -> (Response<String>, impl Future<Output = ()> + Send + use<>) {
    let channelled = upgrade::websocket_protocol(headers, &CHANNELS);
    let (answer, is_spdy) = if upgrade::is_websocket(headers) {
        let answer = match channelled {
            Some(_) if ports.is_empty() || ports.len() > 127 => refusal(
                StatusCode::BAD_REQUEST,
                "query parameter \"port\" is required, once for each of at most 127 ports",
            ),
            Some(protocol) => websocket::handshake(headers, protocol),
            None => unknown(&upgrade::listed(headers, &SEC_WEBSOCKET_PROTOCOL), &CHANNELS),
        };
        (answer, false)
    } else if upgrade::is_spdy(headers) {
        let offered = upgrade::listed(headers, &STREAM_PROTOCOL);
        let is_known = offered.contains(&PROTOCOL);
        let answer = if is_known {
            upgrade::agreed(SPDY, &[(STREAM_PROTOCOL, PROTOCOL)])
        } else {
            unknown(&offered, &[PROTOCOL])
        };
        (answer, true)
    } else {
        (refusal(StatusCode::BAD_REQUEST, "Upgrade request required"), false)
    };
    let agreed = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
    let forwarding = async move {
        if !agreed {
            return;
        }
        match upgrade.await.map(TokioIo::new) {
            Ok(connection) if is_spdy => streams(Session::new(connection).0, dial).await,
            Ok(connection) => channels(connection, channelled.unwrap_or_default(), &ports, dial).await,
            Err(error) => tracing::debug!(%error, "a connection was not upgraded"),
        }
    };
    (answer, forwarding)
}

/// Forwards each pair of streams.
async fn streams(mut session: Session, dial: Dial) {
    let mut halves: HashMap<String, Stream> = HashMap::new();
    let mut connections = JoinSet::new();
    while let Some(stream) = session.accept().await {
        while connections.try_join_next().is_some() {}
        let (id, kind) = (stream.headers.get("requestid").to_owned(), stream.headers.get("streamtype"));
        match halves.remove(&id) {
            None if halves.len() >= HALVES_MAX => {
                tracing::debug!("a client opens streams without their other halves");
                return;
            }
            None => drop(halves.insert(id, stream)),
            Some(other) if other.headers.get("streamtype") == kind => tracing::debug!(kind, "a stream came twice"),
            Some(other) if connections.len() >= CONNECTIONS_MAX => {
                tracing::debug!("a client has {CONNECTIONS_MAX} connections and wants another");
                // Ended without a word: `kubectl` gives up on all others when it hears an error.
                let (mut one, mut other) = (stream.outgoing, other.outgoing);
                connections.spawn(async move { drop(tokio::join!(one.shutdown(), other.shutdown())) });
            }
            Some(other) => {
                let (data, error) = if kind == "data" { (stream, other) } else { (other, stream) };
                let dial = dial.clone();
                connections.spawn(async move {
                    let port = data.headers.get("port").to_owned();
                    let Stream { incoming, outgoing, reset, .. } = data;
                    let forwarded = forward(&port, &dial, incoming, outgoing, error.outgoing);
                    tokio::select! {
                        () = forwarded => {}
                        () = reset.heard() => {}
                    }
                });
            }
        }
    }
    // Dropped here, connections end with their client.
}

/// Forwards one connection to each port.
async fn channels<S>(connection: S, protocol: &str, ports: &[u16], dial: Dial)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let numbers =
        |step: usize| (0..ports.len()).map(move |place| u8::try_from(2 * place + step).expect("at most 127 ports"));
    let readable: Vec<u8> = numbers(0).collect();
    let (mut channels, link) = Channels::new(connection, &readable, protocol).await;
    let forwarded = ports.iter().zip(numbers(0).zip(numbers(1))).filter_map(|(port, (data, error))| {
        let (incoming, mut data, mut error) = (channels.take(data)?, channels.outgoing(data), channels.outgoing(error));
        let dial = &dial;
        Some(async move {
            // Both begin with the port.
            let number = port.to_le_bytes();
            let _ = tokio::join!(data.write_all(&number), error.write_all(&number));
            forward(&port.to_string(), dial, incoming, data, error).await;
        })
    });
    let forwarded: Vec<_> = forwarded.collect();
    drop(channels);
    tokio::select! {
        _ = futures::future::join_all(forwarded) => {}
        () = link.lost() => return,
    }
    link.ended().await;
}

/// Carries one connection until the pod's side has said all. Only that there is none is told as an error: `kubectl` gives up on
/// all others when it hears one.
async fn forward(port: &str, dial: &Dial, mut incoming: Incoming, mut outgoing: Outgoing, mut error: Outgoing) {
    let number = port.parse().map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "it is no port"));
    let connected = match number {
        Ok(number) => dial(number).await,
        Err(error) => Err(error),
    };
    match connected {
        Ok(mut connection) => {
            let (mut from, mut to) = connection.split();
            let inwards = async {
                // The pod's side may go on when the client has said all.
                let _ = copy(&mut incoming, &mut to).await;
                let _ = to.shutdown().await;
                pending::<()>().await
            };
            tokio::select! {
                () = inwards => {}
                copied = copy(&mut from, &mut outgoing) => {
                    if let Err(error) = copied {
                        tracing::debug!(%error, port, "a forwarded connection broke");
                    }
                }
            }
        }
        Err(why) => {
            let why = format!("error forwarding port {port} to the pod: {why}");
            let _ = error.write_all(why.as_bytes()).await;
        }
    }
    // Whoever is gone does not hear it.
    let _ = tokio::join!(outgoing.shutdown(), error.shutdown());
}
