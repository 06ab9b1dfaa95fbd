//! A chat room. Coracle holds the WebSockets, and calls this app only when a client connects, sends a message or leaves.

use axum::{
    Router,
    body::Bytes,
    extract::Query,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use serde::Deserialize;
use serde_json::json;
use spin_sdk::{http::Request, http_service};
use tower::ServiceExt;

const ROOM: &str = "room";
const EVENTS: &str = "application/websocket-events";
const PUBLISH_URL: &str = "http://live.coracle.internal/publish/";

#[http_service]
async fn handle(request: Request) -> impl spin_sdk::http::IntoResponse {
    Router::new().route("/chat", post(chat)).route("/healthz", get("ok\n")).oneshot(request).await
}

#[derive(Deserialize)]
struct Sender {
    name: Option<String>,
}

/// Handles one event, which is `NAME\r\n` or `NAME LENGTH\r\nCONTENT\r\n`.
async fn chat(Query(sender): Query<Sender>, headers: HeaderMap, body: Bytes) -> Response {
    if headers.get(header::CONTENT_TYPE).is_none_or(|value| value != EVENTS) {
        return (StatusCode::BAD_REQUEST, "Connect with a WebSocket\n").into_response();
    }

    let body = String::from_utf8_lossy(&body);
    let events = match body.split_once("\r\n") {
        Some(("OPEN", _)) => {
            let subscribe = format!("c:{}", json!({"type": "subscribe", "channel": ROOM}));
            format!("OPEN\r\nTEXT {:x}\r\n{subscribe}\r\n", subscribe.len())
        }
        Some((line, content)) if line.starts_with("TEXT ") => {
            let name = sender.name.as_deref().unwrap_or("anonymous");
            if !publish(json!({"name": name, "text": content.strip_suffix("\r\n")}).to_string()).await {
                return StatusCode::BAD_GATEWAY.into_response();
            }
            String::new()
        }
        _ => String::new(),
    };
    ([(header::CONTENT_TYPE, EVENTS), (header::SEC_WEBSOCKET_EXTENSIONS, "grip")], events).into_response()
}

/// Returns whether the message has been accepted.
async fn publish(message: String) -> bool {
    let body = json!({"items": [{"channel": ROOM, "formats": {"ws-message": {"content": message}}}]});
    spin_sdk::http::post(PUBLISH_URL, body.to_string()).await.is_ok_and(|response| response.status().is_success())
}
