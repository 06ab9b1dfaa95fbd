//! Relays the workers' key-value, SQLite and topic requests to a server, with the node's identity.

use std::sync::Arc;

use bytes::Bytes;
use component_base::SharedEntropy;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use guest_data_relay::CutOff;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use prost::Message;
use runtime_ipc::{
    protocol::{RelayKeyValue, RelaySqlite, RelayTopics},
    rpc::Server,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use topic_log::NodeBroker;
use tower::BoxError;

use crate::{connectivity::Connectivity, local_server::ClientSelector};

/// Maximum concurrent key-value requests, so that guests leave HTTP/2 streams and bandwidth for the kubelet.
const KEY_VALUE_IN_FLIGHT_MAX: usize = 16;
/// The same for SQLite. Up to 16 of them can be waiting for a write lock.
const SQLITE_IN_FLIGHT_MAX: usize = 32;
/// The same for topics, without their long polls.
const TOPICS_IN_FLIGHT_MAX: usize = 16;

/// A response of the API server itself, instead of the service.
#[derive(Debug, thiserror::Error)]
#[error("the server returned {status}: {message}")]
struct StatusError {
    status: StatusCode,
    message: String,
}

/// The servers' endpoint for one protocol.
#[derive(Clone, Copy)]
struct Endpoint {
    path: &'static str,
    response_bytes_max: usize,
    in_flight_max: usize,
    /// Encodes a transient failure.
    unavailable: fn(String) -> Bytes,
}

const KEY_VALUE: Endpoint = Endpoint {
    path: keyvalue_proto::PATH,
    response_bytes_max: keyvalue_proto::MESSAGE_BYTES_MAX,
    in_flight_max: KEY_VALUE_IN_FLIGHT_MAX,
    unavailable: |cause| keyvalue_proto::Reply::Unavailable(cause).into_response(),
};

const SQLITE: Endpoint = Endpoint {
    path: sqlite_proto::PATH,
    response_bytes_max: sqlite_proto::MESSAGE_BYTES_MAX,
    in_flight_max: SQLITE_IN_FLIGHT_MAX,
    unavailable: |cause| sqlite_proto::Reply::Unavailable(cause).into_response(),
};

const TOPICS: Endpoint = Endpoint {
    path: topic_log::PATH,
    response_bytes_max: topic_log::MESSAGE_BYTES_MAX,
    in_flight_max: TOPICS_IN_FLIGHT_MAX,
    unavailable: |cause| topic_log::Reply::Unavailable(cause).into_response(),
};

/// Adds the relays to the agent's socket.
pub fn serve(server: &Server, clients: ClientSelector, connectivity: Arc<Connectivity>, entropy: SharedEntropy) {
    let key_value = relay(clients.clone(), connectivity.clone(), KEY_VALUE);
    guest_data_relay::serve(server, move |call: RelayKeyValue| key_value(call.request));

    let sqlite = relay(clients.clone(), connectivity.clone(), SQLITE);
    guest_data_relay::serve(server, move |call: RelaySqlite| sqlite(call.request));

    let topics = relay(clients, connectivity, TOPICS);
    let send = move |request: topic_log::Request| {
        let cut_off = |error: CutOff| topic_log::Reply::Unavailable(error.to_string());
        topics(request.encode_to_vec().into()).map_ok_or_else(cut_off, topic_log::Reply::from_response).boxed()
    };
    let broker = NodeBroker::new(Arc::new(send), entropy);
    guest_data_relay::serve(server, move |call: RelayTopics| {
        broker.clone().execute(call.request).map(|reply| Ok(reply.into_response()))
    });
}

fn relay(
    clients: ClientSelector,
    connectivity: Arc<Connectivity>,
    endpoint: Endpoint,
) -> impl Fn(Bytes) -> BoxFuture<'static, Result<Bytes, CutOff>> {
    let slots = Arc::new(Semaphore::new(endpoint.in_flight_max + read_lease::LEASES_MAX));
    move |request| {
        let clients = clients.clone();
        let connectivity = connectivity.clone();
        let slots = slots.clone();
        async move {
            let slot = slots.acquire().await.ok();
            connectivity.admit()?;

            let posting = post(clients.select(), connectivity.clone(), endpoint, request, slot);
            let response = tokio::select! {
                response = posting => response.map_err(|error| error.to_string()),
                // This request may have been applied, so only its retry gets `CutOff`.
                () = connectivity.wait_until_cut_off() => Err(CutOff.to_string()),
            };
            Ok(response.unwrap_or_else(endpoint.unavailable))
        }
        .boxed()
    }
}

async fn post(
    client: kube::Client,
    connectivity: Arc<Connectivity>,
    endpoint: Endpoint,
    body: Bytes,
    slot: Option<SemaphorePermit<'_>>,
) -> Result<Bytes, BoxError> {
    let request =
        Request::post(endpoint.path).header(header::CONTENT_TYPE, "application/x-protobuf").body(body.into())?;
    let (head, body) = connectivity.send(client, request).await?.into_parts();
    // A watch waits for minutes, and has a small response.
    let _slot = slot.filter(|_| head.status != StatusCode::ACCEPTED);
    let body = Limited::new(body, endpoint.response_bytes_max).collect().await?.to_bytes();
    if head.status.is_success() {
        return Ok(body);
    }

    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = status["message"].as_str().unwrap_or("no details").to_owned();
    Err(StatusError { status: head.status, message }.into())
}
