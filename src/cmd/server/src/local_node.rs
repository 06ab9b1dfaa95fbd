//! The server's interface to the node that runs in its process, under `coracle up`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use apiserver::ApiServer;
use auth::UserInfo;
use cluster_network::DualStack;
use cluster_pki::Pki;
use component_base::{SharedClock, Tasks};
use guest_store::GuestStore;
use raft::RaftStore;

use crate::{Network, NodeCredentials, ServerError, credentials, failover::holder, loopback_client, node_role};

/// The inputs that the node needs in order to start. They come from the server's disk, so they need no quorum.
#[derive(Clone)]
pub struct NodeSetup {
    pub(crate) pki: Arc<Pki>,
    /// The URLs of all servers, starting with this one.
    pub(crate) servers: Vec<String>,
    /// Another address of this server. It comes last, because the route to the first one selects the node IP.
    pub(crate) fallback: Option<SocketAddr>,
    pub(crate) clock: SharedClock,
    /// The cluster's network configuration.
    pub network: Network,
    /// The blocks of the first node if this start created the cluster, so that it need not wait for their allocation.
    pub first_blocks: Option<DualStack>,
}

impl NodeSetup {
    /// Issues the credentials of the node `name`.
    ///
    /// # Errors
    /// Fails if `name` is not valid in a certificate.
    pub fn credentials(&self, name: &str) -> Result<NodeCredentials, ServerError> {
        let mut servers = self.servers.clone();
        servers.extend(self.fallback.map(|address| format!("https://{address}")));
        credentials::issue(&self.pki.keyring(), &servers, name, self.clock.now())
    }
}

/// In-process access to a running API server.
#[derive(Clone)]
pub struct LocalApi {
    pub(crate) api: ApiServer,
    pub(crate) store: RaftStore,
    pub(crate) guest_store: Arc<GuestStore>,
    pub(crate) tasks: Tasks,
    pub(crate) virtual_ip: Option<IpAddr>,
}

impl LocalApi {
    /// A client with full privileges.
    pub fn admin_client(&self) -> kube::Client {
        loopback_client(&self.api)
    }

    /// The server's member ID.
    pub fn member_id(&self) -> u64 {
        self.store.id()
    }

    /// Exempts the node `name` from the API server's flow control, and labels it as a control plane node.
    pub fn set_local_node(&self, name: &str) {
        self.api.set_local_node(name);
        self.tasks.spawn("node-role", node_role::maintain(self.admin_client(), name.to_owned()));
    }

    /// Waits, for a few seconds at most, until the admin kubeconfig's address is reachable if it is the virtual IP.
    pub async fn wait_for_virtual_ip(&self) {
        holder::wait_for_holder(self.virtual_ip).await;
    }

    /// Transfers leadership, and with it the virtual IP, to another server. If none can take over, this server keeps both.
    pub async fn resign(&self) {
        tokio::join!(holder::resign(&self.store, self.virtual_ip), self.guest_store.resign());
    }

    /// Returns a source of clients for the node `name`. It yields them only while this is the cluster's only server.
    pub fn node_client(&self, name: &str) -> impl Fn() -> Option<kube::Client> + Send + Sync + use<> {
        let groups = vec!["system:nodes".to_owned(), "system:authenticated".to_owned()];
        let user = UserInfo { name: format!("system:node:{name}"), groups, ..UserInfo::default() };
        let client = kube::Client::new(self.api.client_for(user), "default");
        let members = self.store.membership();
        move || (members.borrow().len() == 1).then(|| client.clone())
    }
}
