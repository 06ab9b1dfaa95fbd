//! `POST /coracle/v1/keyvalue`, the endpoint of the [`keyvalue`] service.
//!
//! RBAC admits nodes to the path. This module limits a node to the namespaces of its Pods, and forwards writes to the
//! leader. The protocol's replies, including rejections, have status 200: the agent's connection pool must not retry
//! them or fail over.

mod forward;

use std::{sync::Arc, time::Duration};

use apiserver::{
    ApiServer,
    cacher::{Cacher, Scope},
    fail, respond,
};
use auth::UserInfo;
use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use component_base::{Tasks, metrics::Metrics};
use http::header;
use keyvalue::Service;
use prost::Message;
use raft::RaftStore;
use runtime_ipc::keyvalue::{MESSAGE_BYTES_MAX, PATH, Reply, Request};
use rustls::ClientConfig;
use storage::Store;
use tokio::sync::{Semaphore, watch};

use self::forward::Forwarder;
use crate::Config;

/// Maximum concurrent requests. They count against the API server's 200 mutating requests and must not use them up.
const IN_FLIGHT_MAX: usize = 64;
/// How long a node waits before it retries when that limit is reached.
const OVERLOAD_DELAY_MS: u64 = 20;
/// Time limit for receiving a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(15);
/// The annotation of a static Pod's mirror Pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

struct Endpoint {
    service: Arc<Service>,
    store: RaftStore,
    /// The API server that serves this route, once it is ready.
    api: watch::Receiver<Option<ApiServer>>,
    forwarder: Forwarder,
    slots: Semaphore,
}

/// Starts the service and returns its route. `tls` must offer HTTP/2 and authenticate as a member of `system:masters`.
pub fn start(
    config: &Config,
    store: &RaftStore,
    api: watch::Receiver<Option<ApiServer>>,
    tls: Arc<ClientConfig>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Router {
    let service = Service::new(keyvalue::Parts {
        store: Arc::new(store.clone()),
        keyspace: store.keyspace().clone(),
        store_quota: config.store_quota,
        namespaces_prefix: apiserver::keys::prefix("", "namespaces"),
        limits: config.keyvalue,
        entropy: config.entropy.clone(),
        metrics: metrics.clone(),
    });
    tasks.spawn("keyvalue", write_while_leader(service.clone(), store.clone()));

    let (forwarder, slots) = (Forwarder::new(tls, tasks.clone()), Semaphore::new(IN_FLIGHT_MAX));
    let endpoint = Endpoint { service, store: store.clone(), api, forwarder, slots };
    Router::new().route(PATH, post(handle)).with_state(Arc::new(endpoint))
}

/// Runs the service's writer during each term that this server leads.
async fn write_while_leader(service: Arc<Service>, store: RaftStore) {
    let mut leadership = store.leadership();
    loop {
        // An error means that the store is closed.
        let Ok(Some(term)) = leadership.wait_for(Option::is_some).await.map(|term| *term) else { return };
        tokio::select! {
            () = service.clone().run_writer(store.fenced(term)) => {}
            _ = leadership.wait_for(|now| *now != Some(term)) => {}
        }
    }
}

async fn handle(State(endpoint): State<Arc<Endpoint>>, Extension(user): Extension<UserInfo>, body: Body) -> Response {
    // A 503 makes the node fail over to another server.
    if let Err(error) = endpoint.store.check_serving() {
        return respond::status(&fail::store(&error));
    }

    let reply = endpoint.receive(&user, body).await;
    ([(header::CONTENT_TYPE, "application/x-protobuf")], reply.into_response()).into_response()
}

impl Endpoint {
    async fn receive(&self, user: &UserInfo, body: Body) -> Reply {
        let request = match read_request(body).await {
            Ok(request) => request,
            Err(reply) => return reply,
        };

        let (is_write, is_forwarded) = (request.is_write(), !request.namespace_uid.is_empty());
        let reply = match self.slots.try_acquire() {
            Ok(_slot) => self.execute(user, request).await.unwrap_or_else(|rejection| rejection),
            Err(_) => Reply::Throttled(OVERLOAD_DELAY_MS),
        };
        if !is_forwarded {
            self.service.observe(is_write, &reply);
        }
        reply
    }

    async fn execute(&self, user: &UserInfo, mut request: Request) -> Result<Reply, Reply> {
        // The UID is already set if another server has forwarded the request.
        let uid = self.authorize(user, &request.namespace).await?;
        if !request.namespace_uid.is_empty() && request.namespace_uid != uid {
            return Err(Reply::Unavailable(format!("namespace {:?} has been re-created", request.namespace)));
        }

        let is_forwarded = !std::mem::replace(&mut request.namespace_uid, uid).is_empty();
        let mut leaders = self.store.leader();
        let leader = leaders.borrow().clone().filter(|leader| leader.id != self.store.id());
        let Some(leader) = leader.filter(|_| request.is_write() && !is_forwarded) else {
            return Ok(self.service.execute(request).await);
        };

        tokio::select! {
            reply = self.forwarder.send(&leader.server.api_address, &request) => Ok(reply),
            _ = leaders.wait_for(|now| now.as_ref().is_none_or(|now| now.id != leader.id)) => {
                Err(Reply::Unavailable("the leader has changed".to_owned()))
            }
        }
    }

    /// Checks that `user` may access the namespace, and returns its UID.
    async fn authorize(&self, user: &UserInfo, namespace: &str) -> Result<String, Reply> {
        let api = self.api.borrow().clone();
        let api = api.ok_or_else(|| Reply::Unavailable("the API is not ready yet".to_owned()))?;
        if let Ok(uid) = authorize(api.cacher(), user, namespace) {
            return Ok(uid);
        }

        // The Pod may have been bound through another server.
        api.cacher().sync().await.map_err(|error| Reply::Unavailable(error.to_string()))?;
        authorize(api.cacher(), user, namespace).map_err(Reply::Forbidden)
    }
}

async fn read_request(body: Body) -> Result<Request, Reply> {
    let body = match tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MESSAGE_BYTES_MAX)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => return Err(Reply::Invalid(format!("failed to read the request: {error}"))),
        Err(_) => return Err(Reply::Unavailable("timed out reading the request".to_owned())),
    };
    Request::decode(body).map_err(|error| Reply::Invalid(error.to_string()))
}

fn authorize(cacher: &Cacher, user: &UserInfo, namespace: &str) -> Result<String, String> {
    // The UID is read first. The Pod of a deleted namespace then cannot grant access to its successor.
    let object = cacher.resource("", "namespaces").and_then(|cache| cache.get(namespace)).map(|entry| entry.object());
    let uid = object.and_then(|object| object["metadata"]["uid"].as_str().map(str::to_owned));

    if user.groups.iter().any(|group| group == "system:masters") {
        return uid.ok_or_else(|| format!("namespace {namespace:?} does not exist"));
    }
    let node = auth::node::node_name(user).ok_or_else(|| format!("user {:?} is not a node", user.name))?;
    uid.filter(|_| has_pod(cacher, node, namespace)).ok_or_else(|| {
        format!("access denied: no Pod in namespace {namespace:?} is bound to node {node:?}; static Pods do not count")
    })
}

/// Whether a Pod in the namespace is bound to `node`. Mirror Pods do not count: a node can create them anywhere.
fn has_pod(cacher: &Cacher, node: &str, namespace: &str) -> bool {
    let Some(pods) = cacher.resource("", "pods") else { return false };
    let bound = pods.list_on_node(&Scope::Namespace(namespace.to_owned()), node);
    bound.iter().any(|pod| pod.object()["metadata"]["annotations"].get(MIRROR_ANNOTATION).is_none())
}
