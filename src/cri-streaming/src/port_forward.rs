//! Port forwarding: many connections to a Pod's ports, multiplexed over one client connection.
//!
//! | | WebSocket | SPDY |
//! |---|---|---|
//! | protocol | `v4.channel.k8s.io`, its base64 variant, or none | `portforward.k8s.io` |
//! | framing | two channels and one connection per port | two streams per connection, with the same `requestID` |
//!
//! `kubectl` tunnels the SPDY protocol through WebSocket (`SPDY/3.1+portforward.k8s.io`), and the kubelet unwraps it.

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
    command::{V4, V4_BASE64, unsupported_protocol},
    mux::{ReadHalf, WriteHalf},
    spdy::{Session, Stream},
    upgrade::{self, SPDY, STREAM_PROTOCOL, error_response},
    websocket::{self, Channels},
};

/// The SPDY stream protocol.
pub const PROTOCOL: &str = "portforward.k8s.io";
/// The WebSocket subprotocol that tunnels [`PROTOCOL`].
pub const TUNNELLED: &str = "SPDY/3.1+portforward.k8s.io";

/// Supported WebSocket subprotocols.
const WEBSOCKET_PROTOCOLS: [&str; 3] = [V4, V4_BASE64, ""];

/// Maximum streams waiting for their pair. Each connection that is being set up has one.
const UNPAIRED_STREAMS_MAX: usize = 256;

/// Maximum concurrent connections per client. Each uses one of the runtime's file descriptors.
const CONNECTIONS_MAX: usize = 1000;

/// Connects to a port of the Pod.
pub type Dial = Arc<dyn Fn(u16) -> BoxFuture<'static, io::Result<TcpStream>> + Send + Sync>;

/// Negotiates the protocol. Returns the HTTP response, and a future that forwards connections from when the response is
/// sent until the client disconnects. `ports` only applies to WebSocket clients, which request their ports up front.
pub fn accept(
    headers: &HeaderMap,
    upgrade: OnUpgrade,
    ports: Vec<u16>,
    dial: Dial,
) -> (Response<String>, impl Future<Output = ()> + Send + use<>) {
    let subprotocol = upgrade::websocket_protocol(headers, &WEBSOCKET_PROTOCOLS);
    let (response, is_spdy) = if upgrade::is_websocket(headers) {
        let response = match subprotocol {
            Some(_) if ports.is_empty() || ports.len() > 127 => error_response(
                StatusCode::BAD_REQUEST,
                "query parameter \"port\" is required, once for each of at most 127 ports",
            ),
            Some(protocol) => websocket::handshake(headers, protocol),
            None => {
                unsupported_protocol(&upgrade::header_values(headers, &SEC_WEBSOCKET_PROTOCOL), &WEBSOCKET_PROTOCOLS)
            }
        };
        (response, false)
    } else if upgrade::is_spdy(headers) {
        let offered = upgrade::header_values(headers, &STREAM_PROTOCOL);
        let is_supported = offered.contains(&PROTOCOL);
        let response = if is_supported {
            upgrade::switching_protocols(SPDY, &[(STREAM_PROTOCOL, PROTOCOL)])
        } else {
            unsupported_protocol(&offered, &[PROTOCOL])
        };
        (response, true)
    } else {
        (error_response(StatusCode::BAD_REQUEST, "Upgrade request required"), false)
    };
    let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let forwarding = async move {
        if !upgraded {
            return;
        }
        match upgrade.await.map(TokioIo::new) {
            Ok(connection) if is_spdy => serve_spdy(Session::new(connection).0, dial).await,
            Ok(connection) => serve_websocket(connection, subprotocol.unwrap_or_default(), &ports, dial).await,
            Err(error) => tracing::debug!(%error, "failed to upgrade connection"),
        }
    };
    (response, forwarding)
}

/// Pairs data and error streams by request ID, and forwards each pair.
async fn serve_spdy(mut session: Session, dial: Dial) {
    let mut unpaired: HashMap<String, Stream> = HashMap::new();
    let mut connections = JoinSet::new();
    while let Some(stream) = session.accept().await {
        while connections.try_join_next().is_some() {}
        let (id, kind) = (stream.headers.get("requestid").to_owned(), stream.headers.get("streamtype"));
        match unpaired.remove(&id) {
            None if unpaired.len() >= UNPAIRED_STREAMS_MAX => {
                tracing::debug!("closing port-forward session: too many unpaired streams");
                return;
            }
            None => drop(unpaired.insert(id, stream)),
            Some(other) if other.headers.get("streamtype") == kind => {
                tracing::debug!(kind, "duplicate stream type for one request ID")
            }
            Some(other) if connections.len() >= CONNECTIONS_MAX => {
                tracing::debug!("rejecting port-forward connection: limit of {CONNECTIONS_MAX} reached");
                // Close without an error message: `kubectl` aborts all its connections when one reports an error.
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
                        () = reset.wait() => {}
                    }
                });
            }
        }
    }

    // Dropping `connections` aborts them when the client disconnects.
}

/// Forwards one connection to each port.
async fn serve_websocket<S>(connection: S, protocol: &str, ports: &[u16], dial: Dial)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let channel_ids =
        |offset: usize| (0..ports.len()).map(move |index| u8::try_from(2 * index + offset).expect("at most 127 ports"));
    let readable: Vec<u8> = channel_ids(0).collect();
    let (mut channels, connection_task) = Channels::new(connection, &readable, protocol).await;
    let forwarded = ports.iter().zip(channel_ids(0).zip(channel_ids(1))).filter_map(|(port, (data, error))| {
        let (incoming, mut data, mut error) = (channels.take(data)?, channels.outgoing(data), channels.outgoing(error));
        let dial = &dial;
        Some(async move {
            // Both channels start with the port number.
            let number = port.to_le_bytes();
            let _ = tokio::join!(data.write_all(&number), error.write_all(&number));
            forward(&port.to_string(), dial, incoming, data, error).await;
        })
    });
    let forwarded: Vec<_> = forwarded.collect();
    drop(channels);
    tokio::select! {
        _ = futures::future::join_all(forwarded) => {}
        () = connection_task.disconnected() => return,
    }
    connection_task.closed().await;
}

/// Forwards one connection until the Pod closes it. Only a failure to connect is reported on the error stream, because
/// `kubectl` aborts all its connections when one reports an error.
async fn forward(port: &str, dial: &Dial, mut incoming: ReadHalf, mut outgoing: WriteHalf, mut error: WriteHalf) {
    let number = port.parse().map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "invalid port number"));
    let connected = match number {
        Ok(number) => dial(number).await,
        Err(error) => Err(error),
    };

    match connected {
        Ok(mut connection) => {
            let (mut from, mut to) = connection.split();
            let upstream = async {
                // The Pod may keep sending after the client half-closes.
                let _ = copy(&mut incoming, &mut to).await;
                let _ = to.shutdown().await;
                pending::<()>().await
            };

            tokio::select! {
                () = upstream => {}
                copied = copy(&mut from, &mut outgoing) => {
                    if let Err(error) = copied {
                        tracing::debug!(%error, port, "forwarded connection failed");
                    }
                }
            }
        }
        Err(cause) => {
            let cause = format!("error forwarding port {port} to the pod: {cause}");
            let _ = error.write_all(cause.as_bytes()).await;
        }
    }

    // An error only means that the client has disconnected.
    let _ = tokio::join!(outgoing.shutdown(), error.shutdown());
}
