//! Relays the runtime's key-value requests to a server, with the node's identity.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use component_base::Tasks;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use runtime_ipc::keyvalue::{self, MESSAGE_BYTES_MAX, PATH, Reply};
use tokio::sync::Semaphore;
use tower::BoxError;

/// Maximum concurrent requests, so that guests leave HTTP/2 streams and bandwidth for the kubelet.
const IN_FLIGHT_MAX: usize = 16;

/// Serves the socket in `runtime_root`. `client` must bypass the offline cache. A failure is only logged, because the
/// node can run all other Pods.
pub fn spawn(client: kube::Client, runtime_root: &Path, tasks: &Tasks) {
    let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let relay = move |request| {
        let (client, slots) = (client.clone(), slots.clone());
        async move {
            let _slot = slots.acquire().await;
            post(&client, request).await.unwrap_or_else(|error| Reply::Unavailable(error.to_string()).into_response())
        }
    };

    match keyvalue::serve(&runtime_root.join(keyvalue::SOCKET), relay) {
        Ok(serving) => tasks.spawn("keyvalue", serving),
        Err(error) => tracing::error!(%error, "failed to serve the key-value socket; guests cannot use the store"),
    }
}

async fn post(client: &kube::Client, body: Bytes) -> Result<Bytes, BoxError> {
    let request = Request::post(PATH).header(header::CONTENT_TYPE, "application/x-protobuf").body(body.into())?;
    let (head, body) = client.send(request).await?.into_parts();
    let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await?.to_bytes();
    if head.status.is_success() {
        return Ok(body);
    }

    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(format!("the server returned {}: {}", head.status, status["message"].as_str().unwrap_or("no details")).into())
}
