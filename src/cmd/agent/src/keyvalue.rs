//! Relays the runtime's key-value requests to a server, with the node's identity.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use keyvalue_proto::{MESSAGE_BYTES_MAX, PATH, Reply};
use runtime_ipc::{keyvalue, rpc::Server};
use tokio::sync::Semaphore;
use tower::BoxError;

/// Maximum concurrent requests, so that guests leave HTTP/2 streams and bandwidth for the kubelet.
const IN_FLIGHT_MAX: usize = 16;

/// A response of the API server itself, instead of the key-value service.
#[derive(Debug, thiserror::Error)]
#[error("the server returned {status}: {message}")]
struct StatusError {
    status: StatusCode,
    message: String,
}

/// Adds the relay to the agent's socket.
pub fn serve(server: &Server, client: kube::Client) {
    let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    keyvalue::serve(server, move |request| {
        let client = client.clone();
        let slots = slots.clone();
        async move {
            let _slot = slots.acquire().await;
            post(&client, request).await.unwrap_or_else(|error| Reply::Unavailable(error.to_string()).into_response())
        }
    });
}

async fn post(client: &kube::Client, body: Bytes) -> Result<Bytes, BoxError> {
    let request = Request::post(PATH).header(header::CONTENT_TYPE, "application/x-protobuf").body(body.into())?;
    let (head, body) = client.send(request).await?.into_parts();
    let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await?.to_bytes();
    if head.status.is_success() {
        return Ok(body);
    }

    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = status["message"].as_str().unwrap_or("no details").to_owned();
    Err(StatusError { status: head.status, message }.into())
}
