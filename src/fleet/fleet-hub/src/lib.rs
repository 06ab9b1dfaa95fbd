//! The hub of a fleet, on every server: it enrolls sites, sends them their channels' versions, and stores their reports.
//!
//! ```text
//!  connection   serves one site's connection; see `fleet::protocol`
//!  enrollment   creates a Site for the holder of a token
//!  rollouts     decides on the leader which sites get which version
//!  session      sends an `assignment` whenever the `cache` of Sites, Rollouts and grants changes
//!  presence     writes a Site's status and Events, and corrects it after a server's crash
//!  services     passes a site's requests to the Services that it was offered
//!  proxy        passes users' requests to a site's API
//! ```
//!
//! Only a watch for the CRD of Sites runs until the cluster has that.

#![forbid(unsafe_code)]

mod assignment;
mod cache;
mod connection;
mod enrollment;
mod metrics;
mod presence;
mod proxy;
mod rollouts;
mod services;
mod session;
mod versions;

use std::{sync::Arc, time::Duration};

use api_client::Reflector;
use apiserver::ApiServer;
use auth::UserInfo;
use component_base::{Backoff, SharedClock, SharedEntropy, Tasks};
use event_recorder::{Broadcaster, Recorder, Source};
use fleet::{CRDS, SITE_CRD_NAME, Site};
use futures::{FutureExt, StreamExt, future::BoxFuture};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
    runtime::watcher,
};
use net_utils::connections::Connection;
use raft::RaftStore;
use registry::Registry;
use reverse_tunnel::{Stream, Tunnels};
use serde_json::Value;
use tokio::sync::watch;

use self::{cache::Cache, presence::LiveSessions, versions::Versions};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// The dependencies of a [`Hub`].
pub struct Config {
    /// The API server, with the registry mounted.
    pub api: ApiServer,
    /// For the membership, and the registry's changes.
    pub store: RaftStore,
    /// For the publishers of versions.
    pub registry: Arc<Registry>,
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
    cache: Arc<Cache>,
    versions: Versions,
    sessions: LiveSessions,
    events: Recorder,
}

impl Hub {
    /// Creates the hub, which starts once the cluster has the CRD of Sites.
    pub fn new(config: Config) -> Arc<Self> {
        let user = UserInfo {
            name: "coracle:hub".to_owned(),
            groups: vec!["system:masters".to_owned()],
            ..UserInfo::default()
        };
        let client = Client::new(config.api.client_for(user), "default");
        let (broadcaster, event_writer) = Broadcaster::new(config.clock.clone());
        let hub = Arc::new(Self {
            versions: Versions::new(client.clone()),
            events: broadcaster.recorder(client.clone(), Source { component: "hub", host: None }),
            config,
            client,
            cache: Arc::default(),
            sessions: LiveSessions::default(),
        });

        let running = hub.clone();
        hub.config.tasks.spawn("hub", async move {
            running.wait_for_crd().await;
            tokio::join!(running.run().boxed(), event_writer.boxed());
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

    async fn wait_for_crd(&self) {
        let named = watcher::Config::default().fields(&format!("metadata.name={SITE_CRD_NAME}"));
        let api = Api::<CustomResourceDefinition>::all(self.client.clone());
        Reflector::new(api, named, |_| Some(())).into_applied().next().await;
    }

    async fn run(&self) {
        metrics::register(self.config.api.metrics(), self.cache.clone());
        let on_error = |error| tracing::warn!(%error, "failed to update the CRDs of the hub; retrying");
        tokio::join!(
            BACKOFF.retry(|| self.apply_crds(), on_error),
            self.cache.follow(&self.client),
            self.versions.follow(&self.config.store),
            rollouts::run(self),
            presence::correct(self),
        );
    }

    /// Those of an earlier release lack fields.
    async fn apply_crds(&self) -> kube::Result<()> {
        let api = Api::<CustomResourceDefinition>::all(self.client.clone());
        for (name, json) in CRDS {
            let crd: Value = serde_json::from_str(json).map_err(kube::Error::SerdeError)?;
            api.patch(name, &PatchParams::apply("coracle").force(), &Patch::Apply(crd)).await?;
        }
        Ok(())
    }

    fn api(&self) -> Api<Site> {
        Api::all(self.client.clone())
    }
}

/// Returns the name of a site's tunnel. Those of nodes start with `system:node:`.
fn tunnel_name(site: &str) -> String {
    format!("site:{site}")
}
