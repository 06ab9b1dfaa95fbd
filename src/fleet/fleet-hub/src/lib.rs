//! The hub of a fleet, on every server: it enrolls sites, sends them their channels' versions, and stores their reports.
//!
//! ```text
//!  connection   serves one site's connection; see `fleet::protocol`
//!  enrollment   creates a Site for the holder of a token
//!  session      sends assignments as `sites` and `versions` change
//!  presence     writes a Site's status, and corrects it after a server's crash
//!  proxy        passes users' requests to a site's API
//! ```
//!
//! Nothing runs until the cluster has the CRD of Sites.

#![forbid(unsafe_code)]

mod connection;
mod enrollment;
mod presence;
mod proxy;
mod session;
mod sites;
mod versions;

use std::sync::{Arc, Once};

use apiserver::ApiServer;
use auth::UserInfo;
use component_base::{SharedClock, SharedEntropy, Tasks};
use fleet::Site;
use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, Client};
use net_utils::connections::Connection;
use raft::RaftStore;
use reverse_tunnel::{Stream, Tunnels};
use tokio::sync::watch;

use self::{presence::LiveSessions, sites::Sites, versions::Versions};

/// The dependencies of a [`Hub`].
pub struct Config {
    /// The API server, with the registry mounted.
    pub api: ApiServer,
    /// For the membership, and the registry's changes.
    pub store: RaftStore,
    /// The server's reverse tunnels.
    pub tunnels: Arc<Tunnels>,
    /// Returns the cluster's CAs, in PEM.
    pub cas: Box<dyn Fn() -> String + Send + Sync>,
    /// Signals that they may have changed.
    pub rotations: watch::Receiver<()>,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of session IDs.
    pub entropy: SharedEntropy,
    /// The server's tasks.
    pub tasks: Tasks,
}

/// One server's part of the hub.
pub struct Hub {
    config: Config,
    client: Client,
    sites: Sites,
    versions: Versions,
    sessions: LiveSessions,
    started: Once,
}

impl Hub {
    /// Creates the hub, and starts it if the cluster has sites.
    pub fn new(config: Config) -> Arc<Self> {
        let user = UserInfo {
            name: "coracle:hub".to_owned(),
            groups: vec!["system:masters".to_owned()],
            ..UserInfo::default()
        };
        let client = Client::new(config.api.client_for(user), "default");
        let hub = Arc::new(Self {
            versions: Versions::new(client.clone()),
            config,
            client,
            sites: Sites::default(),
            sessions: LiveSessions::default(),
            started: Once::new(),
        });

        let starting = hub.clone();
        hub.config.tasks.spawn("hub-start", async move {
            if Api::<CustomResourceDefinition>::all(starting.client.clone()).get_metadata(Site::CRD_NAME).await.is_ok()
            {
                starting.start();
            }
        });
        hub
    }

    /// Serves a connection with the protocol of sites. `certificate` is the client's, in DER, and has not been verified.
    pub fn serve(
        self: Arc<Self>,
        stream: Box<dyn Stream>,
        certificate: &[u8],
        limits: Connection,
    ) -> BoxFuture<'static, ()> {
        connection::serve(self, stream, oci::Digest::of(certificate).to_string(), limits).boxed()
    }

    /// Returns the handler of [`fleet::protocol::PROXY_PATH`].
    pub fn proxy(self: Arc<Self>) -> axum::Router {
        axum::Router::new().fallback(move |request| proxy::handle(self.clone(), request))
    }

    fn start(self: &Arc<Self>) {
        self.started.call_once(|| {
            // The task must not inherit the span of the site that happens to connect first.
            let _root = tracing::info_span!(parent: None, "hub").entered();
            let hub = self.clone();
            self.config.tasks.spawn("hub", async move {
                let versions = hub.versions.follow(&hub.config.store);
                tokio::join!(hub.sites.follow(hub.api()), versions, presence::correct(&hub));
            });
        });
    }

    fn api(&self) -> Api<Site> {
        Api::all(self.client.clone())
    }
}

/// Returns the name of a site's tunnel. Those of nodes start with `system:node:`.
fn tunnel_name(site: &str) -> String {
    format!("site:{site}")
}
