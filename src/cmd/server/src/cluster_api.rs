//! Coracle's own routes under `/coracle/v1/`, for joining servers and managing membership. Requests arrive already
//! authenticated, and authorized as non-resource URLs.
//!
//! | method and path | action |
//! |---|---|
//! | `POST /coracle/v1/join` | adds a server as a learner and returns the cluster's keys |
//! | `GET /coracle/v1/members` | lists the members |
//! | `DELETE /coracle/v1/members/ID` | removes a member permanently |
//! | `POST /coracle/v1/members/ID/promote` | promotes a learner; `?force=true` allows an even number of voters |
//! | `POST /coracle/v1/members/ID/lead` | transfers leadership |

use std::sync::Arc;

use api_client::node_liveness::{self, NameInUse};
use apimachinery::{names, status::Status};
use apiserver::{ApiServer, endpoints::Failure, fail, respond};
use auth::UserInfo;
use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Path, Query, State, rejection::JsonRejection},
    routing::{delete, get, post},
};
use cluster_pki::Pki;
use component_base::SharedClock;
use component_helpers::version_skew::TooOld;
use futures::future::join_all;
use guest_store::GuestStore;
use http::Response;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::{Api, Client, api::DeleteParams};
use raft::{Connect, Member, RaftStore, Server};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::{Store, StoreError};
use tokio::sync::watch;

use crate::{
    Network, is_loopback,
    join::{self, JoinRequest, JoinResponse},
    peers::Peers,
    rebuild::replace,
    single_use_token::{SingleUseToken, TokenError},
};

/// Attempts to allocate a member ID when concurrent joins pick the same one.
const ID_ATTEMPTS_MAX: usize = 8;
/// The [`raft::LEVEL`] of the oldest supported release. The Raft handshake rejects an older one that has this level too.
const LEVEL_MIN: u32 = 4;

/// The response body of the member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The members, ordered by ID.
    pub members: Vec<Member>,
    /// Why the list may be stale. Set when the responding server is currently cut off from the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated: Option<String>,
    /// The responding server's view of the guest store, once that exists.
    #[serde(default, rename = "guestStore", skip_serializing_if = "Option::is_none")]
    pub guest_store: Option<guest_store::Status>,
}

/// The state shared by the handlers.
#[derive(Clone)]
pub struct Cluster {
    pub store: RaftStore,
    pub guest_store: Arc<GuestStore>,
    /// The cluster ID.
    pub cluster: String,
    /// The keys that a joining server receives.
    pub pki: Arc<Pki>,
    pub network: Network,
    /// This server's address, if it is a loopback address although other hosts can reach the API on the node IP.
    pub loopback_address: Option<String>,
    /// The API server that serves these routes, once it is ready.
    pub api: watch::Receiver<Option<ApiServer>>,
    pub clock: SharedClock,
    pub peers: Arc<Peers>,
}

/// Builds the router.
pub fn routes(cluster: Cluster) -> Router {
    Router::new()
        .route(join::PATH, post(handle_join))
        .route("/coracle/v1/members", get(list))
        .route("/coracle/v1/members/{id}", delete(remove))
        .route("/coracle/v1/members/{id}/promote", post(promote))
        .route("/coracle/v1/members/{id}/lead", post(transfer_leader))
        .with_state(cluster)
}

type ApiResult = Result<Value, Failure>;

async fn handle_join(
    State(cluster): State<Cluster>,
    Extension(user): Extension<UserInfo>,
    request: Result<Json<JoinRequest>, JsonRejection>,
) -> Response<Body> {
    respond::result(join_member(&cluster, &user, request).await)
}

async fn join_member(
    cluster: &Cluster,
    user: &UserInfo,
    request: Result<Json<JoinRequest>, JsonRejection>,
) -> ApiResult {
    let Json(request) = request.map_err(|error| status_error(400, "BadRequest", &error.body_text()))?;
    if request.level < LEVEL_MIN {
        let error = TooOld { component: format!("server {}", request.name) };
        return Err(status_error(409, "Conflict", &error.to_string()));
    }
    check_network(cluster, &request).map_err(|error| status_error(409, "Conflict", &error.to_string()))?;
    let JoinRequest { name, address, level, node_name, .. } = request;

    if address.rsplit_once(':').is_none_or(|(host, port)| host.is_empty() || port.parse::<u16>().is_err()) {
        let message = format!("invalid server address {address:?}: expected HOST:PORT");
        return Err(status_error(400, "BadRequest", &message));
    }

    let (_version, keys) =
        cluster.pki.read_key_files().map_err(|error| status_error(500, "InternalError", &error.to_string()))?;
    let server = Server { name, peer_address: address.clone(), api_address: address, level };

    let api = cluster.api.borrow().clone();
    let Some(client) = api.as_ref().map(crate::loopback_client) else {
        return Err(Status::service_unavailable("the API is not ready yet").into());
    };
    if let Some(node_name) = node_name {
        check_node_name(client.clone(), &node_name).await?;
    }

    // Claim the token before adding the member, so that only one of two concurrent users gets in.
    let token = SingleUseToken::claim(client, user, &server, || cluster.store.members())
        .await
        .map_err(|error| token_error(&error))?;

    let id = add_learner(cluster, &server).await.map_err(|error| store_error(&error))?;
    if let Some(token) = token {
        // If this fails, the joining server retries, as it does after any lost response.
        token.spend(id, cluster.clock.now()).await.map_err(|error| token_error(&error))?;
    }
    tracing::info!(id, name = server.name, address = server.api_address, "added server as a learner");
    Ok(json!(JoinResponse { cluster: cluster.cluster.clone(), id, keys, network: cluster.network.clone() }))
}

/// Rejects a host that has the name of a running Node. Its own agent would do that too, but leave a dead member behind.
async fn check_node_name(client: Client, name: &str) -> Result<(), Failure> {
    if !names::is_dns1123_subdomain(name).is_empty() {
        return Err(status_error(400, "BadRequest", &format!("invalid node name {name:?}")));
    }

    let unavailable = |error: kube::Error| status_error(503, "ServiceUnavailable", &error.to_string());
    let node = Api::<Node>::all(client.clone()).get_opt(name).await.map_err(unavailable)?;
    let Some(node) = node.filter(|node| !node_liveness::is_down(node)) else { return Ok(()) };
    if node_liveness::wait_for_heartbeat(client.clone(), name).await.map_err(unavailable)? {
        return Err(status_error(409, "Conflict", &NameInUse::of(&node).to_string()));
    }

    // Without the Lease, the joining host's agent need not wait as long again.
    let leases = Api::<Lease>::namespaced(client, node_liveness::LEASE_NAMESPACE);
    if let Err(error) = leases.delete(name, &DeleteParams::default()).await {
        tracing::debug!(%error, node = name, "failed to delete the expired Lease");
    }
    Ok(())
}

/// The reason that a joining server does not fit the cluster's network.
#[derive(Debug, thiserror::Error)]
enum NetworkConflict {
    #[error("all servers must use the same network configuration: {flags}")]
    Configuration { flags: String },
    /// `reason` is the one in the request.
    #[error("the cluster uses the kernel datapath, which the joining host cannot use: {reason}")]
    KernelDatapath { reason: String },
    #[error(
        "it advertises the loopback address {address}, which other servers cannot reach; restart it with --listen IP:PORT"
    )]
    Loopback { address: String },
}

/// Rejects a server that would disagree with the cluster's network configuration, or that could not reach this one.
fn check_network(cluster: &Cluster, request: &JoinRequest) -> Result<(), NetworkConflict> {
    let network = &cluster.network;
    if !request.network_options.matches(network) {
        return Err(NetworkConflict::Configuration { flags: network.flags() });
    }
    if let Some(reason) = request.network_options.datapath_error(network) {
        return Err(NetworkConflict::KernelDatapath { reason: reason.to_owned() });
    }

    match &cluster.loopback_address {
        Some(own) if !is_loopback(&request.address) => Err(NetworkConflict::Loopback { address: own.clone() }),
        _ => Ok(()),
    }
}

/// Adds `server` as a learner under a free member ID. Concurrent joins may pick the same ID, so this retries.
async fn add_learner(Cluster { store, peers, .. }: &Cluster, server: &Server) -> Result<u64, StoreError> {
    let mut min_id = 0;
    if let Some(id) = stale_learner(&store.members(), server) {
        // A delayed request must not remove the member that a later request created and that is now running.
        if peers.connect(id, server).await.is_ok() {
            return Err(StoreError::Invalid(format!("server {id} is already running at {}", server.peer_address)));
        }
        tracing::info!(id, name = server.name, "server retried its join; assigning a new member ID");
        store.remove(id).await?;
        min_id = id + 1;
    }

    let mut attempts = 0;
    loop {
        let free = || store.free_id().max(min_id);
        let id = free();
        attempts += 1;

        match store.add_learner(id, server.clone()).await {
            Ok(()) => return Ok(id),
            Err(StoreError::Invalid(_)) if attempts < ID_ATTEMPTS_MAX && free() != id => {}
            // An earlier request from this server has just added it. Its next retry replaces that member.
            Err(StoreError::Invalid(message)) if stale_learner(&store.members(), server).is_some() => {
                return Err(StoreError::Unavailable(message));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Finds the learner that an earlier join by `server` created, before the response or the server's disk was lost.
///
/// There is no way to know whether that member ever ran, so the ID is not reused: the old member is removed and the
/// server gets a new ID. Voters are never replaced this way, because their lost votes and log entries may count towards
/// a quorum. An operator must remove them.
pub fn stale_learner(members: &[Member], server: &Server) -> Option<u64> {
    let same = |other: &Server| (&other.name, &other.peer_address) == (&server.name, &server.peer_address);
    members.iter().find(|member| same(&member.server) && !member.voter).map(|member| member.id)
}

async fn list(State(cluster): State<Cluster>) -> Response<Body> {
    let Cluster { store, peers, .. } = &cluster;
    let outdated = store.check_serving().err().map(|error| error.to_string());
    let mut members = store.members();
    // Only the leader tracks liveness, so other servers probe their peers. A rolling restart needs this information
    // from any server.
    let is_leader = store.leadership().borrow().is_some();
    let peers_to_probe = members.iter_mut().filter(|member| !is_leader && member.id != store.id());
    let probes: Vec<_> = peers_to_probe.map(|member| probe(peers, member)).collect();
    join_all(probes).await;
    respond::result(Ok(json!(Members { members, outdated, guest_store: cluster.guest_store.status() })))
}

/// Records whether `member` accepts a peer connection.
async fn probe(peers: &Peers, member: &mut Member) {
    member.silent = peers.connect(member.id, &member.server).await.is_err();
}

async fn remove(State(cluster): State<Cluster>, Path(id): Path<u64>) -> Response<Body> {
    let removal = async {
        replace::revoke(&cluster.store, &cluster.cluster, id).await?;
        cluster.guest_store.remove_member(id).await
    };
    status_response(removal.await)
}

#[derive(Debug, Deserialize)]
struct PromoteQuery {
    #[serde(default)]
    force: bool,
}

async fn promote(
    State(cluster): State<Cluster>,
    Path(id): Path<u64>,
    Query(query): Query<PromoteQuery>,
) -> Response<Body> {
    status_response(cluster.guest_store.promote_member(id, query.force).await)
}

async fn transfer_leader(State(cluster): State<Cluster>, Path(id): Path<u64>) -> Response<Body> {
    status_response(cluster.store.transfer_leader(id).await)
}

fn status_response(result: Result<(), StoreError>) -> Response<Body> {
    let success = json!({"kind": "Status", "apiVersion": "v1", "status": "Success"});
    respond::result(result.map(|()| success).map_err(|error| store_error(&error)))
}

fn store_error(error: &StoreError) -> Failure {
    match error {
        StoreError::Invalid(message) => status_error(409, "Conflict", message),
        other => fail::store(other).into(),
    }
}

fn token_error(error: &TokenError) -> Failure {
    match error {
        TokenError::Cluster(_) => Status::service_unavailable(error.to_string()).into(),
        other => status_error(409, "Conflict", &other.to_string()),
    }
}

fn status_error(code: u16, reason: &str, message: &str) -> Failure {
    fail::status(code, reason, message, None).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retried_join_replaces_learner_but_not_voter() {
        let server = |name: &str| {
            let name = name.to_owned();
            let peer_address = "10.0.0.2:6443".to_owned();
            Server { name, peer_address, ..Server::default() }
        };
        let member = |voter: bool| {
            let server = server("s2");
            Member { id: 4, server, voter, leader: false, corrupt: false, disk_full: false, silent: false }
        };
        assert_eq!(stale_learner(&[member(false)], &server("s2")), Some(4));
        assert_eq!(stale_learner(&[member(true)], &server("s2")), None);
        assert_eq!(stale_learner(&[member(false)], &server("s3")), None, "different name");
    }
}
