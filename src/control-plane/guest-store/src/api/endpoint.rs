//! The handling that all protocols share: limits, authorization and forwarding.

use std::{convert::Infallible, sync::Arc, time::Duration};

use apiserver::{ApiServer, fail, respond};
use auth::UserInfo;
use axum::{
    Extension,
    body::{Body, to_bytes},
    extract::State,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::FutureExt;
use http::{StatusCode, header};
use prost::Message;
use raft::RaftStore;
use storage::{Store, StoreError};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::{access, forward::Forwarder};
use crate::GuestStore;

/// Time limit for receiving a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// The memory that a long poll takes in addition to its request.
const LONG_POLL_OVERHEAD_BYTES: usize = 8 << 10;
const CONTENT_TYPE: [(header::HeaderName, &str); 1] = [(header::CONTENT_TYPE, "application/x-protobuf")];

/// The request of a protocol.
pub trait Request: Message + Default + 'static {
    const PATH: &'static str;
    const MESSAGE_BYTES_MAX: usize;
    type Reply: Send;

    fn namespace(&self) -> &str;

    /// It is set already if another server has forwarded the request.
    fn namespace_uid(&mut self) -> &mut String;

    /// Whether the reply can take minutes.
    fn is_long_poll(&self) -> bool {
        false
    }

    /// Runs the authorized request, here or on the leader.
    fn execute(self, route: Route<'_>) -> impl Future<Output = Result<Self::Reply, Failure>> + Send;

    /// Returns the function that counts the reply to this request in the metrics.
    fn observer(&self) -> fn(&GuestStore, &Self::Reply);

    fn failure_reply(failure: Failure) -> Self::Reply;

    fn encode_reply(reply: Self::Reply) -> Bytes;

    fn decode_reply(response: Bytes) -> Self::Reply;
}

/// The reason that a request did not reach its service.
pub enum Failure {
    Invalid(String),
    Forbidden(String),
    Overloaded,
    Unavailable(String),
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The state of one protocol's route.
pub struct Endpoint {
    pub cluster_store: RaftStore,
    pub guest_store: Arc<GuestStore>,
    /// The API server that serves this route, once it is ready.
    pub api: watch::Receiver<Option<ApiServer>>,
    pub forwarder: Forwarder,
    pub slots: Semaphore,
    /// One permit per byte.
    pub long_poll_memory: Semaphore,
    /// Ends the long polls, which would delay the server's shutdown.
    pub stopping: CancellationToken,
}

pub async fn handle<R: Request>(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(user): Extension<UserInfo>,
    body: Body,
) -> Response {
    // A 503 makes the node fail over to another server.
    if let Err(error) = endpoint.check_serving() {
        return respond::status(&fail::store(&error));
    }

    let reply = match read_request::<R>(body).await {
        Ok(request) if request.is_long_poll() => return endpoint.long_poll(user, request),
        Ok(request) => endpoint.receive(&user, request).await,
        Err(failure) => R::failure_reply(failure),
    };
    (CONTENT_TYPE, R::encode_reply(reply)).into_response()
}

impl Endpoint {
    fn check_serving(&self) -> Result<(), StoreError> {
        self.cluster_store.check_serving()?;
        let failure = self.guest_store.local_failure().filter(|_| self.cluster_store.members().len() > 1);
        failure.map_or(Ok(()), |cause| Err(StoreError::Unavailable(cause)))
    }

    /// Responds at once, and sends the reply as the body. So the request has no seat of flow control, and no timeout applies.
    fn long_poll<R: Request>(self: Arc<Self>, user: UserInfo, request: R) -> Response {
        let reply = async move {
            let reply = self.stopping.run_until_cancelled(self.receive(&user, request)).await;
            let stopped = || R::failure_reply(Failure::Unavailable("the server is shutting down".to_owned()));
            Ok::<_, Infallible>(R::encode_reply(reply.unwrap_or_else(stopped)))
        };
        (StatusCode::ACCEPTED, CONTENT_TYPE, Body::from_stream(reply.into_stream())).into_response()
    }

    async fn receive<R: Request>(&self, user: &UserInfo, mut request: R) -> R::Reply {
        let observe = request.observer();
        let is_forwarded = !request.namespace_uid().is_empty();
        let span = tracing::debug_span!("guest_data_request", path = R::PATH, namespace = request.namespace());
        let reply = self.execute(user, request, is_forwarded).instrument(span).await.unwrap_or_else(R::failure_reply);
        if !is_forwarded {
            observe(&self.guest_store, &reply);
        }
        reply
    }

    async fn execute<R: Request>(
        &self,
        user: &UserInfo,
        mut request: R,
        is_forwarded: bool,
    ) -> Result<R::Reply, Failure> {
        let permit = if request.is_long_poll() {
            let bytes = u32::try_from(request.encoded_len() + LONG_POLL_OVERHEAD_BYTES).unwrap_or(u32::MAX);
            self.long_poll_memory.try_acquire_many(bytes)
        } else {
            self.slots.try_acquire()
        };
        let _permit = permit.map_err(|_| Failure::Overloaded)?;

        let uid = self.authorize(user, request.namespace()).await?;
        if is_forwarded && *request.namespace_uid() != uid {
            return Err(Failure::Unavailable(format!("namespace {:?} has been re-created", request.namespace())));
        }

        *request.namespace_uid() = uid;
        request.execute(Route { endpoint: self, is_forwarded }).await
    }

    /// Checks that `user` may access the namespace, and returns its UID.
    async fn authorize(&self, user: &UserInfo, namespace: &str) -> Result<String, Failure> {
        let api = self.api.borrow().clone();
        let api = api.ok_or_else(|| Failure::Unavailable("the API is not ready yet".to_owned()))?;
        if let Ok(uid) = access::authorize(&api, user, namespace).await {
            return Ok(uid);
        }

        // The Pod or the role may have been bound through another server.
        api.cacher().sync().await.map_err(|error| Failure::Unavailable(error.to_string()))?;
        access::authorize(&api, user, namespace).await.map_err(|error| Failure::Forbidden(error.to_string()))
    }
}

/// The ways in which one request can continue.
pub struct Route<'a> {
    pub endpoint: &'a Endpoint,
    /// A request is forwarded at most once.
    is_forwarded: bool,
}

impl Route<'_> {
    /// Sends `request` to the leader of `store`. Returns `None` if this server has to serve it.
    pub async fn forward<R: Request>(&self, store: &RaftStore, request: &R) -> Result<Option<R::Reply>, Failure> {
        let mut leaders = store.leader();
        let leader = leaders.borrow().clone().filter(|leader| leader.id != store.id() && !self.is_forwarded);
        let Some(leader) = leader else { return Ok(None) };

        let address = &leader.server.api_address;
        let posted =
            self.endpoint.forwarder.post(address, R::PATH, request.encode_to_vec().into(), R::MESSAGE_BYTES_MAX);
        tokio::select! {
            response = posted => match response {
                Ok(response) => Ok(Some(R::decode_reply(response))),
                Err(error) => Err(Failure::Unavailable(format!("failed to forward to the leader at {address}: {error}"))),
            },
            _ = leaders.wait_for(|now| now.as_ref().is_none_or(|now| now.id != leader.id)) => {
                Err(Failure::Unavailable("the leader has changed".to_owned()))
            }
        }
    }
}

async fn read_request<R: Request>(body: Body) -> Result<R, Failure> {
    let body = match tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, R::MESSAGE_BYTES_MAX)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => return Err(Failure::Invalid(format!("failed to read the request: {error}"))),
        Err(_) => return Err(Failure::Unavailable("timed out reading the request".to_owned())),
    };
    R::decode(body).map_err(|error| Failure::Invalid(error.to_string()))
}
