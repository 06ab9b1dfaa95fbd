//! Relays a long-running GET over a WebSocket.
//!
//! A browser opens at most six HTTP/1.1 connections to a host, across all tabs, and a few watches would take them all.
//! WebSockets do not count against that limit. The first message is the status code as text, and the body follows in binary
//! messages. A close frame means that the body is complete.

use axum::{
    extract::{
        State, WebSocketUpgrade,
        ws::{Message, WebSocket},
    },
    response::Response,
};
use http::{Request, Uri};
use http_body_util::BodyExt;
use kube::{Client, client::Body};

use crate::proxy;

/// The subprotocol that the page offers beside its token.
const PROTOCOL: &str = "coracle.stream";
/// The page sends only control frames.
const INCOMING_BYTES_MAX: usize = 1024;

pub async fn upgrade(State(client): State<Client>, uri: Uri, upgrade: WebSocketUpgrade) -> Response {
    serve(upgrade, async move { proxy::send(&client, Request::new(Body::empty()), &uri).await })
}

/// Sends `response` over the WebSocket.
pub fn serve(upgrade: WebSocketUpgrade, response: impl Future<Output = Response> + Send + 'static) -> Response {
    let upgrade = upgrade.protocols([PROTOCOL]).max_frame_size(INCOMING_BYTES_MAX).max_message_size(INCOMING_BYTES_MAX);
    upgrade.on_upgrade(|socket| async move {
        relay(socket, response).await;
    })
}

/// Returns `None` if either side ends early, which cancels the other.
async fn relay(mut socket: WebSocket, response: impl Future<Output = Response>) -> Option<()> {
    let response = while_open(&mut socket, response).await?;
    socket.send(Message::text(response.status().as_str())).await.ok()?;

    let mut body = response.into_body();
    while let Some(frame) = while_open(&mut socket, body.frame()).await? {
        if let Ok(data) = frame.ok()?.into_data() {
            socket.send(Message::Binary(data)).await.ok()?;
        }
    }

    socket.send(Message::Close(None)).await.ok()?;
    closed(&mut socket).await;
    Some(())
}

async fn while_open<T>(socket: &mut WebSocket, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        output = work => Some(output),
        () = closed(socket) => None,
    }
}

async fn closed(socket: &mut WebSocket) {
    while let Some(Ok(_)) = socket.recv().await {}
}
