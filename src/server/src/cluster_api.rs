//! What Kubernetes has not: the paths below `/coracle/v1/`, by which servers join, and people see and change who belongs to
//! the cluster. Who asks has been authenticated and authorized, for the path as a non-resource URL.
//!
//! | method and path | what |
//! |---|---|
//! | `POST /coracle/v1/join` | takes a server into the cluster, and gives it the cluster's keys |
//! | `GET /coracle/v1/members` | all servers |
//! | `DELETE /coracle/v1/members/ID` | removes one for good |
//! | `POST /coracle/v1/members/ID/promote` | lets one vote now; `?force=true` also to an even number |
//! | `POST /coracle/v1/members/ID/lead` | lets one lead |

use std::{path::PathBuf, sync::Arc};

use apiserver::{ApiServer, endpoints::Failure, fail, respond};
use auth::UserInfo;
use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Path, Query, State, rejection::JsonRejection},
    routing::{delete, get, post},
};
use component_base::SharedClock;
use futures::future::join_all;
use http::{Response, StatusCode};
use raft::{Connect, Member, RaftStore, Server};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::{Store, StoreError};
use tokio::sync::watch;

use crate::{
    Network,
    invitation::{Invitation, InvitationError},
    join::{self, Admission, Application},
    peers::Peers,
};

/// How often a number is tried that another joining server has just been given.
const TRIES: usize = 8;

/// All servers of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// By number.
    pub members: Vec<Member>,
    /// Why it may be different by now, where the server that tells has no part in the cluster at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated: Option<String>,
}

/// What the paths need.
#[derive(Clone)]
pub struct Cluster {
    pub store: RaftStore,
    pub cluster: String,
    pub keys: PathBuf,
    pub network: Network,
    /// The API that these paths are part of.
    pub api: watch::Receiver<Option<ApiServer>>,
    pub clock: SharedClock,
    pub peers: Arc<Peers>,
}

/// The paths.
pub fn paths(cluster: Cluster) -> Router {
    Router::new()
        .route(join::PATH, post(admit))
        .route("/coracle/v1/members", get(list))
        .route("/coracle/v1/members/{id}", delete(remove))
        .route("/coracle/v1/members/{id}/promote", post(promote))
        .route("/coracle/v1/members/{id}/lead", post(lead))
        .with_state(cluster)
}

type Outcome = Result<Value, Failure>;

async fn admit(
    State(cluster): State<Cluster>,
    Extension(user): Extension<UserInfo>,
    application: Result<Json<Application>, JsonRejection>,
) -> Response<Body> {
    answered(admitted(&cluster, &user, application).await)
}

async fn admitted(
    cluster: &Cluster,
    user: &UserInfo,
    application: Result<Json<Application>, JsonRejection>,
) -> Outcome {
    let Json(application) = application.map_err(|error| refused(400, "BadRequest", &error.body_text()))?;
    let Application { name, address, level, network } = application;
    if network.is_some_and(|network| network != cluster.network) {
        let why =
            format!("all servers of a cluster have the same network: start this one with {}", cluster.network.flags());
        return Err(refused(409, "Conflict", &why));
    }
    if address.rsplit_once(':').is_none_or(|(host, port)| host.is_empty() || port.parse::<u16>().is_err()) {
        let why = format!("a server's address is HOST:PORT, not {address:?}");
        return Err(refused(400, "BadRequest", &why));
    }
    let keys = join::read(&cluster.keys).map_err(|error| refused(500, "InternalError", &error.to_string()))?;
    let server = Server { name, peer_address: address.clone(), api_address: address, level };
    // Before the server is taken in: of two that come with it at once only one is.
    let api = cluster.api.borrow().clone();
    let invitation = match &api {
        Some(api) => Invitation::claim(crate::own_client(api), user, &server, || cluster.store.members())
            .await
            .map_err(|error| not_invited(&error))?,
        None => return Err(fail::unavailable("the API is not ready yet").into()),
    };
    let id = add(cluster, &server).await.map_err(|error| failed(&error))?;
    if let Some(invitation) = invitation {
        // Where that fails the server asks again, as after any answer that it did not get.
        invitation.spend(id, cluster.clock.now()).await.map_err(|error| not_invited(&error))?;
    }
    tracing::info!(id, name = server.name, address = server.api_address, "a server joins");
    Ok(json!(Admission { cluster: cluster.cluster.clone(), id, keys }))
}

/// Adds a server under a free number. Two that join at once may be thought the same number of.
async fn add(Cluster { store, peers, .. }: &Cluster, server: &Server) -> Result<u64, StoreError> {
    let mut least = 0;
    if let Some(id) = unanswered(&store.members(), server) {
        // A question that was under way for long must not cost it what it became by another.
        if peers.connect(id, server).await.is_ok() {
            return Err(StoreError::Invalid(format!("server {id} runs at {} already", server.peer_address)));
        }
        tracing::info!(id, name = server.name, "a server asks again to join, and gets another number");
        store.remove(id).await?;
        least = id + 1;
    }
    let mut tries = 0;
    loop {
        let free = || store.free_id().max(least);
        let id = free();
        tries += 1;
        match store.add_learner(id, server.clone()).await {
            Ok(()) => return Ok(id),
            Err(StoreError::Invalid(_)) if tries < TRIES && free() != id => {}
            // It was taken in at this moment because it had asked before: when it asks again it is replaced.
            Err(StoreError::Invalid(why)) if unanswered(&store.members(), server).is_some() => {
                return Err(StoreError::Unavailable(why));
            }
            Err(error) => return Err(error),
        }
    }
}

/// The member that a server became which asks to join once more: the answer was lost, or its disk. Whether it ever came to life
/// as that nobody can say for certain, so it does not get the same number again but a new one, and the old one goes. Who votes
/// is not replaced so: what it has forgotten may count, and a person has to remove it.
pub fn unanswered(members: &[Member], server: &Server) -> Option<u64> {
    let same = |other: &Server| (&other.name, &other.peer_address) == (&server.name, &server.peer_address);
    members.iter().find(|member| same(&member.server) && !member.voter).map(|member| member.id)
}

async fn list(State(cluster): State<Cluster>) -> Response<Body> {
    let Cluster { store, peers, .. } = &cluster;
    let outdated = store.check_serving().err().map(|error| error.to_string());
    let mut members = store.members();
    // Only the leader hears from all. Whoever restarts one server after the other has to be told by any.
    let leads = store.leadership().borrow().is_some();
    let unheard = members.iter_mut().filter(|member| !leads && member.id != store.id());
    let calls: Vec<_> = unheard.map(|member| call_on(peers, member)).collect();
    join_all(calls).await;
    answered(Ok(json!(Members { members, outdated })))
}

/// Finds out whether a member answers.
async fn call_on(peers: &Peers, member: &mut Member) {
    member.silent = peers.connect(member.id, &member.server).await.is_err();
}

async fn remove(State(cluster): State<Cluster>, Path(id): Path<u64>) -> Response<Body> {
    done(cluster.store.remove(id).await)
}

#[derive(Debug, Deserialize)]
struct Force {
    #[serde(default)]
    force: bool,
}

async fn promote(State(cluster): State<Cluster>, Path(id): Path<u64>, Query(how): Query<Force>) -> Response<Body> {
    done(cluster.store.promote(id, how.force).await)
}

async fn lead(State(cluster): State<Cluster>, Path(id): Path<u64>) -> Response<Body> {
    done(cluster.store.transfer_leader(id).await)
}

fn done(outcome: Result<(), StoreError>) -> Response<Body> {
    let success = json!({"kind": "Status", "apiVersion": "v1", "status": "Success"});
    answered(outcome.map(|()| success).map_err(|error| failed(&error)))
}

fn answered(outcome: Outcome) -> Response<Body> {
    match outcome {
        Ok(body) => respond::json(StatusCode::OK, &body),
        Err(status) => respond::status(&status),
    }
}

fn failed(error: &StoreError) -> Failure {
    match error {
        StoreError::Invalid(why) => refused(409, "Conflict", why),
        other => fail::store(other).into(),
    }
}

fn not_invited(error: &InvitationError) -> Failure {
    match error {
        InvitationError::Cluster(_) => fail::unavailable(error.to_string()).into(),
        other => refused(409, "Conflict", &other.to_string()),
    }
}

fn refused(code: u16, reason: &str, why: &str) -> Failure {
    fail::status(code, reason, why, None).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_again_takes_the_place_of_what_it_became_unless_that_votes() {
        let server = |name: &str| {
            let (name, peer_address) = (name.to_owned(), "10.0.0.2:6443".to_owned());
            Server { name, peer_address, ..Server::default() }
        };
        let member = |voter: bool| {
            let server = server("s2");
            Member { id: 4, server, voter, leader: false, corrupt: false, silent: false }
        };
        assert_eq!(unanswered(&[member(false)], &server("s2")), Some(4));
        assert_eq!(unanswered(&[member(true)], &server("s2")), None);
        assert_eq!(unanswered(&[member(false)], &server("s3")), None, "it is another");
    }
}
