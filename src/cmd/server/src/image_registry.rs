//! Connects the cluster registry to the API server's port, access control and workloads, and to the Raft membership.
//!
//! Requests under `/v2/` bypass the handler chain, because the OCI distribution API has its own errors and long
//! uploads. They use the same authenticator and authorizers.

use std::{io, sync::Arc};

use apimachinery::status::Status;
use apiserver::{ApiServer, keys};
use async_trait::async_trait;
use auth::{Attributes, UserInfo};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use http::request::Parts;
use raft::Connect;
use registry::{AccessControl, AccessError, Member, PeerStream, Peers, Registry};
use tokio::sync::watch;

use crate::NodeService;

/// The resources that contain a Pod spec, including the revisions that a rollback restores, and the Rollouts of channels.
const WORKLOADS: [(&str, &str); 11] = [
    ("", "pods"),
    ("", "podtemplates"),
    ("", "replicationcontrollers"),
    ("apps", "controllerrevisions"),
    ("apps", "daemonsets"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
    ("fleet.coracle.dev", "rollouts"),
];

/// Returns the store key prefixes of the objects that keep an untagged image alive.
pub fn workload_prefixes() -> Vec<String> {
    WORKLOADS.iter().map(|(group, resource)| keys::prefix(group, resource)).collect()
}

/// Returns a handle to `api` whose connections also serve the registry, and `extension` below its path.
pub fn mount(api: &ApiServer, registry: &Arc<Registry>, extension: Option<NodeService>) -> ApiServer {
    let mut router = registry.router(Arc::new(ApiAccess(api.clone())));
    if let Some(extension) = extension {
        router = extension.add_to(router, api.clone());
    }
    api.with_mount(registry::PATH, router)
}

/// The members of the Raft cluster, as the registry's peers.
pub struct RaftPeers {
    pub membership: watch::Receiver<Vec<raft::Member>>,
    /// Must offer the registry's ALPN protocol.
    pub connector: Arc<dyn Connect>,
}

#[async_trait]
impl Peers for RaftPeers {
    fn members(&self) -> Vec<Member> {
        let members = self.membership.borrow();
        members.iter().map(|member| Member { id: member.id, voter: member.voter, silent: member.silent }).collect()
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let next = |mut membership: watch::Receiver<_>| async move {
            membership.changed().await.ok()?;
            Some(((), membership))
        };
        stream::unfold(self.membership.clone(), next).boxed()
    }

    async fn connect(&self, id: u64) -> io::Result<Box<dyn PeerStream>> {
        let member = self.membership.borrow().iter().find(|member| member.id == id).cloned();
        let member = member.ok_or_else(|| io::Error::other(format!("server {id} is not a member")))?;
        Ok(Box::new(self.connector.connect(id, &member.server).await?))
    }
}

struct ApiAccess(ApiServer);

#[async_trait]
impl AccessControl for ApiAccess {
    async fn authenticate(&self, request: &mut Parts) -> Result<UserInfo, AccessError> {
        self.0.authenticate(request).await.map_err(|status| access_error(*status))
    }

    async fn authorize(&self, attributes: &Attributes) -> Result<(), AccessError> {
        self.0.authorize(attributes).await.map_err(|status| access_error(*status))
    }
}

fn access_error(status: Status) -> AccessError {
    match status.code {
        401 => AccessError::Unauthenticated,
        400..500 => AccessError::Forbidden(status.message),
        _ => AccessError::Unavailable(status.message),
    }
}
