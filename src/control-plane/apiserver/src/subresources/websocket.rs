//! Streams logs and watch events over WebSocket, as browsers request.

use std::{pin::pin, time::Duration};

use apimachinery::status::Status;
use axum::{
    body::{Body, BodyDataStream, Bytes},
    extract::{
        FromRequestParts,
        ws::{Message, WebSocket, WebSocketUpgrade},
    },
    response::IntoResponse,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, Request, header};

use crate::endpoints::{Failure, HandlerResult, protobuf};

/// Subprotocol for raw bytes.
const BINARY: &str = "binary.k8s.io";
/// Subprotocol for base64, for clients that only support text messages.
const TEXT: &str = "base64.binary.k8s.io";
/// How long to wait for the client to close after the last message. Closing first could make the client lose it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the request asks for a WebSocket upgrade.
pub fn is_websocket(headers: &HeaderMap) -> bool {
    let upgrade = headers.get(header::UPGRADE).and_then(|value| value.to_str().ok());
    upgrade.is_some_and(|upgrade| upgrade.eq_ignore_ascii_case("websocket"))
}

/// Accepts the upgrade and streams `log` as messages.
///
/// # Errors
/// Returns 400 for an invalid handshake, or if only unsupported subprotocols are offered.
pub async fn send_log(request: Request<Body>, log: Body) -> HandlerResult {
    let (upgrade, headers) = upgrade(request).await?;
    let upgrade = upgrade.protocols([BINARY, TEXT]);
    let protocol = upgrade.selected_protocol().cloned();
    if protocol.is_none() && headers.contains_key(header::SEC_WEBSOCKET_PROTOCOL) {
        return Err(bad_request(format!("unable to negotiate protocol: server accepts {BINARY}, {TEXT}")));
    }
    let is_text = protocol.is_some_and(|protocol| protocol == TEXT);
    let to_messages =
        move |chunk: Bytes| vec![if is_text { Message::text(STANDARD.encode(&chunk)) } else { Message::Binary(chunk) }];
    Ok(upgrade.on_upgrade(move |socket| forward(log.into_data_stream(), to_messages, socket)).into_response())
}

/// Accepts the upgrade and sends each line of `events` as one message. Chunks must end on line boundaries. Any offered
/// subprotocol is accepted, since it does not affect the encoding.
///
/// # Errors
/// Returns 400 for an invalid handshake.
pub async fn send_events(request: Request<Body>, events: Body, is_protobuf: bool) -> HandlerResult {
    let (upgrade, headers) = upgrade(request).await?;
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|offered| offered.to_str().ok());
    let offered: Vec<String> =
        offered.into_iter().flat_map(|all| all.split(',')).map(|protocol| protocol.trim().to_owned()).collect();
    let upgrade = upgrade.protocols(offered);
    let to_messages = move |chunk: Bytes| -> Vec<Message> {
        if is_protobuf {
            protobuf::transcode_events(&chunk).map(Message::binary).collect()
        } else {
            String::from_utf8_lossy(&chunk).lines().map(Message::text).collect()
        }
    };
    Ok(upgrade.on_upgrade(move |socket| forward(events.into_data_stream(), to_messages, socket)).into_response())
}

fn bad_request(msg: String) -> Failure {
    Status::bad_request(msg).into()
}

async fn upgrade(request: Request<Body>) -> Result<(WebSocketUpgrade, HeaderMap), Failure> {
    let (mut parts, _) = request.into_parts();
    let upgrade = WebSocketUpgrade::from_request_parts(&mut parts, &()).await;
    Ok((upgrade.map_err(|rejection| bad_request(rejection.body_text()))?, parts.headers))
}

async fn forward(mut source: BodyDataStream, to_messages: impl Fn(Bytes) -> Vec<Message>, socket: WebSocket) {
    let (mut output, mut input) = socket.split();
    // Client messages are ignored; they are only read to detect a disconnect.
    let mut disconnected = pin!(async { while let Some(Ok(_)) = input.next().await {} });

    let writer = async {
        while let Some(Ok(chunk)) = source.next().await {
            for message in to_messages(chunk) {
                if output.send(message).await.is_err() {
                    return;
                }
            }
        }
        // The client may already have disconnected.
        let _ = output.send(Message::Close(None)).await;
    };
    tokio::select! {
        () = &mut disconnected => {}
        () = writer => {
            // The connection closes whether or not the client acknowledges in time.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, disconnected).await;
        }
    }
}
