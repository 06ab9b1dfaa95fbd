//! An HTTP component that speaks GRIP as its client directs, for tests and benchmarks of live connections.
//!
//! - A WebSocket subscribes to each part of its path, and gets its messages back. See [`command`] for the others. Its last event
//!   is published to the topic `left`. A path with `reject` is not accepted.
//! - `POST /publish` passes its body on, and `GET /proxy/URL` returns the response of `URL`. `GET /hold` holds a stream.
//! - Any other request gets its own headers as the body, unless it has `X-Body`. With `X-Publish`, it first publishes that.
//! - As a task, it publishes its last argument.
//!
//! Each `X-Reply-NAME` of a request becomes the header `NAME` of the response.

use bytes::Bytes;
use serde_json::json;
use spin_sdk::{
    http::{FullBody, HeaderMap, HeaderName, IntoResponse, Request, Response, body::IncomingBodyExt, get, send},
    http_service,
};

const EVENTS: &str = "application/websocket-events";

type Reply = (u16, HeaderMap, Vec<u8>);

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    let (head, body) = request.into_parts();
    let body = body.bytes().await.expect("a body").to_vec();
    let path = head.uri.path();
    let header = |name| head.headers.get(name).map(|value| value.as_bytes().to_vec());

    let (status, mut headers, body) = if header("content-type").is_some_and(|value| value == EVENTS.as_bytes()) {
        websocket(path, &head.headers, &body).await
    } else if path == "/publish" {
        publish(body).await
    } else if path == "/hold" {
        let headers = [("grip-hold", "stream"), ("grip-channel", "secret")];
        let headers = headers.map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        (200, HeaderMap::from_iter(headers), b"held".to_vec())
    } else if let Some(url) = path.strip_prefix("/proxy/") {
        reply_of(get(url).await.expect("a response")).await
    } else {
        if let Some(body) = header("x-publish") {
            publish(body).await;
        }
        (200, HeaderMap::new(), header("x-body").unwrap_or_else(|| describe(&head.headers).into()))
    };

    for (name, value) in &head.headers {
        if let Some(name) = name.as_str().strip_prefix("x-reply-") {
            headers.append(name.parse::<HeaderName>().expect("a name"), value.clone());
        }
    }
    let mut response = Response::new(FullBody::new(Bytes::from(body)));
    *response.status_mut() = status.try_into().expect("a status");
    *response.headers_mut() = headers;
    response
}

struct Task;
spin_sdk::wasip3::cli::command::export!(Task);

impl spin_sdk::wasip3::exports::cli::run::Guest for Task {
    async fn run() -> Result<(), ()> {
        let (status, ..) = publish(std::env::args().next_back().unwrap_or_default().into()).await;
        if status == 200 { Ok(()) } else { Err(()) }
    }
}

async fn websocket(path: &str, request: &HeaderMap, body: &[u8]) -> Reply {
    let line = body.split(|byte| *byte == b'\r').next().unwrap_or_default();
    let content = body.get(line.len() + 2..body.len().saturating_sub(2)).unwrap_or_default();
    let mut headers = HeaderMap::new();
    headers.insert("content-type", EVENTS.parse().expect("a value"));

    let events = match line.split(|byte| *byte == b' ').next().unwrap_or_default() {
        b"OPEN" if path.contains("reject") => return (401, HeaderMap::new(), b"rejected".to_vec()),
        b"OPEN" => {
            headers.insert("sec-websocket-extensions", "grip".parse().expect("a value"));
            let topics = path.split('/').filter(|topic| !topic.is_empty());
            let subscribe = |topic| event("TEXT", "c:", json!({"type": "subscribe", "channel": topic}).to_string());
            [b"OPEN\r\n".to_vec()].into_iter().chain(topics.map(subscribe)).flatten().collect()
        }
        b"TEXT" => command(&String::from_utf8_lossy(content), request).await,
        b"BINARY" => event("BINARY", "m:", content),
        b"" => event("TEXT", "m:", "polled"),
        name => {
            let code = content.first_chunk().map_or(0, |code| u16::from_be_bytes(*code));
            let content = format!("{} {code} {path}", String::from_utf8_lossy(name));
            publish(json!({"items": [{"channel": "left", "ws-message": {"content": content}}]}).to_string().into())
                .await;
            Vec::new()
        }
    };
    (200, headers, events)
}

/// Returns the events that answer a text message.
async fn command(text: &str, request: &HeaderMap) -> Vec<u8> {
    match text.split_once(' ').unwrap_or((text, "")) {
        ("!control", json) => [event("TEXT", "c:", json), event("TEXT", "m:", "done")].concat(),
        ("!events", events) => events.into(),
        ("!headers", _) => event("TEXT", "m:", describe(request)),
        ("!publish", body) => {
            publish(body.into()).await;
            Vec::new()
        }
        ("!sleep", milliseconds) => {
            std::thread::sleep(std::time::Duration::from_millis(milliseconds.parse().expect("a number")));
            event("TEXT", "m:", "done")
        }
        ("!trap", _) => std::process::abort(),
        _ => event("TEXT", "m:", text),
    }
}

fn event(name: &str, prefix: &str, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [format!("{name} {:x}\r\n{prefix}", prefix.len() + content.len()).as_bytes(), content, b"\r\n"].concat()
}

fn describe(headers: &HeaderMap) -> String {
    headers.iter().map(|(name, value)| format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes()))).collect()
}

async fn publish(body: Vec<u8>) -> Reply {
    let proxy = std::env::var("GRIP_URL").unwrap_or_else(|_| "http://live.coracle.internal".to_owned());
    // Pushpin requires the length.
    let request = <Request<()>>::builder().method("POST").uri(format!("{proxy}/publish/"));
    let request = request.header("content-length", body.len()).body(FullBody::new(Bytes::from(body)));
    let (status, _, body) = reply_of(send(request.expect("a request")).await.expect("a response")).await;
    (status, HeaderMap::new(), body)
}

async fn reply_of(response: Response) -> Reply {
    let (head, body) = response.into_parts();
    (head.status.as_u16(), head.headers, body.bytes().await.expect("a body").to_vec())
}
