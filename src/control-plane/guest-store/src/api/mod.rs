//! The endpoints through which Wasm guests reach the [`GuestStore`]: `POST /coracle/v1/keyvalue`,
//! `POST /coracle/v1/sqlite` and `POST /coracle/v1/topics`.
//!
//! An agent relays each request of its guests with the node's identity. RBAC admits nodes to the paths, and this module
//! limits a node to the namespaces of its Pods, and other users to those that RBAC grants. A server forwards what it
//! cannot serve itself to the leader of the store that has the data.
//!
//! The protocols' replies, including rejections, have status 200: the agent's connection pool must not retry them or
//! fail over. A watch has status 202, and its body follows when it has a reply.

mod access;
mod endpoint;
mod forward;
mod keyvalue;
mod sqlite;
mod topics;

use std::sync::Arc;

use apiserver::ApiServer;
use axum::{Router, routing::post};
use component_base::Tasks;
use raft::RaftStore;
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};

use self::{
    endpoint::{Endpoint, handle},
    forward::Forwarder,
};
use crate::GuestStore;

/// Maximum concurrent requests of each protocol, besides the long polls of read leases. They must not use up the seats
/// of the API server's flow control.
const IN_FLIGHT_MAX: usize = 64;
/// The memory of all watches.
const LONG_POLL_BYTES_MAX: usize = 64 << 20;

/// The dependencies of the endpoints.
pub struct Config {
    /// This server's replica of the cluster's store.
    pub cluster_store: RaftStore,
    /// This server's part of the guest store.
    pub guest_store: Arc<GuestStore>,
    /// The API server that serves the routes, once it is ready.
    pub api: watch::Receiver<Option<ApiServer>>,
    /// The client configuration for the leader's API. It must offer HTTP/2 and authenticate as a member of
    /// `system:masters`.
    pub tls: Arc<ClientConfig>,
    /// The task set for connections to the leader.
    pub tasks: Tasks,
}

/// Returns the routes, whose requests must have an authenticated [`auth::UserInfo`].
pub fn routes(config: Config) -> Router {
    let Config { cluster_store, guest_store, api, tls, tasks } = config;
    let endpoint = || {
        Arc::new(Endpoint {
            cluster_store: cluster_store.clone(),
            guest_store: guest_store.clone(),
            api: api.clone(),
            forwarder: Forwarder::new(tls.clone(), tasks.clone()),
            slots: Semaphore::new(IN_FLIGHT_MAX + read_lease::LEASES_MAX),
            long_poll_memory: Semaphore::new(LONG_POLL_BYTES_MAX),
            stopping: tasks.stopping(),
        })
    };

    Router::new()
        .route(keyvalue_proto::PATH, post(handle::<keyvalue_proto::Request>).with_state(endpoint()))
        .route(sqlite_proto::PATH, post(handle::<sqlite_proto::Request>).with_state(endpoint()))
        .route(topic_log::PATH, post(handle::<topic_log::Request>).with_state(endpoint()))
}
