//! Construction and start-up of the API server.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use apimachinery::status::Status;
use arc_swap::ArcSwap;
use auth::{Attributes, UserInfo};
use axum::{Router, body::Body};
use component_base::{SharedClock, SharedEntropy, Tasks, metrics::Metrics};
use futures::{FutureExt, future::BoxFuture};
use http::{Request, request};
use net_utils::connections::Connection;
use storage::{SharedStore, StoreError};
use tokio::{net::TcpStream, time::sleep};
use tokio_rustls::server::TlsStream;

use crate::{
    aggregator, bootstrap,
    cacher::{CacheReader, Cacher},
    chain::{self, RequestInfo, authorize::Authorizers},
    core::{Config, Core},
    custom, event_ttl,
    flow_control::{self, FlowControl},
    inprocess::InProcess,
    metrics::ServerMetrics,
    resource_metrics,
    resources::Table,
    serve::{self, Mount, Mounts},
    subresources::{self, KubeletClient},
};

/// Delay between attempts to reach the store at start-up.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Error from [`ApiServer::start`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store cannot be read or written.
    #[error("failed to access the store")]
    Store(#[from] StoreError),
}

/// The dependencies of an API server.
pub struct Parts {
    /// Static configuration.
    pub config: Config,
    /// Backing store for all objects.
    pub store: SharedStore,
    /// Wall clock.
    pub clock: SharedClock,
    /// Source of UIDs, name suffixes and other random values.
    pub entropy: SharedEntropy,
    /// Task set on which the server spawns its background work.
    pub tasks: Tasks,
    /// The process-wide metrics registry.
    pub metrics: Metrics,
    /// Signs ServiceAccount tokens.
    pub tokens: Arc<auth::TokenSigner>,
    /// Handles the Coracle-specific paths under `/coracle/`. Requests are already authorized as non-resource URLs, and
    /// carry the user as an [`auth::UserInfo`] extension.
    pub extra_routes: Router,
}

/// A running API server.
#[derive(Debug, Clone)]
pub struct ApiServer {
    pub(crate) core: Arc<Core>,
    mounts: Mounts,
}

impl ApiServer {
    /// Loads the watch cache, creates the bootstrap objects and returns a server that is ready for requests. Waits
    /// while the store has no quorum, since servers may start in any order after a power failure.
    ///
    /// # Errors
    /// Fails on a non-transient store error.
    // Boxed, like `serve_connection`, because an `async fn` is compiled again in every crate that awaits it.
    pub fn start(parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::init(parts).boxed()
    }

    async fn init(parts: Parts) -> Result<Self, StartError> {
        let Parts { config, store, clock, entropy, tasks, metrics, tokens, extra_routes } = parts;
        let table = Table::builtin();
        let load = || Cacher::start(store.clone(), &tasks, table.stored());
        let cacher = retry_while_unavailable(load).await?;
        let reader: Arc<dyn auth::ObjectReader> = Arc::new(CacheReader::new(cacher.clone()));
        let authorizers = Arc::new(Authorizers::new(&cacher, &config));
        let followed = authorizers.clone();
        tasks.spawn("authorizers", async move {
            tokio::join!(followed.nodes.follow(), followed.rbac.follow());
        });

        let core = Arc::new(Core {
            authenticator: Arc::new(auth::Authenticator::new(
                tokens.clone(),
                reader.clone(),
                clock.clone(),
                config.client_cas.clone(),
            )),
            admission: Arc::new(admission::Chain::new(
                reader,
                entropy.clone(),
                authorizers.clone(),
                config.default_toleration_seconds,
            )),
            authorizers,
            kubelets: KubeletClient::new(&config),
            flow_control: FlowControl::new(config.seats, &metrics),
            metrics: ServerMetrics::new(metrics),
            extra_routes,
            policies: Arc::default(),
            webhooks: Arc::default(),
            crds: Arc::default(),
            deflate_cache: Arc::default(),
            costly_writes: Arc::default(),
            bootstrapped: Arc::new(AtomicBool::new(false)),
            config,
            clock,
            entropy,
            tasks,
            store,
            tables: Arc::new(ArcSwap::from_pointee(table)),
            cacher,
            tokens,
        });
        custom::sync_table(&core).await;

        let crds = core.clone();
        core.tasks.spawn("custom resources", async move { custom::run(crds).await });
        let compiled = core.crds.schemas.clone();
        core.tasks.spawn("CRD schema eviction", async move { compiled.evict_idle().await });
        let nodes = core.clone();
        core.tasks.spawn("resource metrics", async move { resource_metrics::enable_when_ready(nodes).await });
        let services = core.clone();
        core.tasks.spawn("aggregator", async move { aggregator::run(services).await });

        // Bootstrap is idempotent, so it is safe to retry whatever the outcome of an earlier attempt.
        retry_while_unavailable(|| bootstrap::bootstrap(&core)).await?;
        flow_control::controller::start(&core);

        // Its RBAC role is one of the bootstrap objects.
        core.tasks.spawn("policy type checking", crate::policies::type_checking::run(core.clone()));
        Ok(Self { core, mounts: Mounts::default() })
    }

    /// Returns the whole API as a router. An [`auth::UserInfo`] request extension sets the user; without one, the
    /// request is authenticated by certificate or token.
    pub fn router(&self) -> Router {
        let core = self.core.clone();
        Router::new().fallback(move |request: Request<Body>| {
            let core = core.clone();
            async move { chain::handle(core, request).await }
        })
    }

    /// Returns a handle to this server that writes through `store`, a view of the same store that may reject writes.
    #[must_use]
    pub fn with_store(&self, store: SharedStore) -> Self {
        Self { core: Arc::new(Core { store, ..(*self.core).clone() }), mounts: self.mounts.clone() }
    }

    /// Returns a handle whose connections and clients pass the requests under `path` to `router`, for a protocol with its own errors,
    /// limits and timeouts. They bypass the handler chain, so `router` must call [`Self::authenticate`] and
    /// [`Self::authorize`] itself.
    #[must_use]
    pub fn with_mount(&self, path: &'static str, router: Router) -> Self {
        Self { core: self.core.clone(), mounts: self.mounts.with(Mount { path, router }) }
    }

    /// Returns the user of a request, after impersonation. A request without credentials is anonymous.
    ///
    /// # Errors
    /// Returns 401 for invalid credentials, and 403 for a forbidden impersonation.
    pub async fn authenticate(&self, request: &mut request::Parts) -> Result<UserInfo, Box<Status>> {
        chain::identify(&self.core, &RequestInfo::parse(&request.method, &request.uri), request).await
    }

    /// Checks a permission.
    ///
    /// # Errors
    /// Returns 403 if it is denied.
    pub async fn authorize(&self, attributes: &Attributes) -> Result<(), Box<Status>> {
        chain::check_permission(&self.core, attributes).await
    }

    /// Spawns the deletion of expired Events on `tasks`. Only one server in the cluster needs to run it.
    pub fn spawn_event_expiry(&self, tasks: &Tasks) {
        let core = self.core.clone();
        tasks.spawn("event expiry", async move { event_ttl::expire_events(core).await });
    }

    /// Sets the endpoints of the `kubernetes` Service to `servers`.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn advertise(&self, servers: &[SocketAddr]) -> Result<(), StoreError> {
        bootstrap::advertise(&self.core, servers).await
    }

    /// Moves the Services into the configured Service CIDRs, and releases the Nodes' blocks that do not fit `pod_cidrs`.
    ///
    /// # Errors
    /// Fails on a store error, or if a Service CIDR is too small. It can then be repeated.
    pub async fn renumber(&self, pod_cidrs: cluster_network::DualStack) -> Result<(), StoreError> {
        crate::renumber::renumber(&self.core, pod_cidrs).await
    }

    /// Returns once an object created by [`Self::advertise`] has been deleted.
    pub async fn wait_for_service_deletion(&self) {
        bootstrap::wait_for_service_deletion(&self.core).await;
    }

    /// Returns an in-process client that acts as `identity`, for use with `kube::Client::new(_, "default")`.
    pub fn client_for(&self, identity: UserInfo) -> InProcess {
        InProcess::new(self.core.clone(), identity).with_mounts(self.mounts.clone())
    }

    /// Sends a request to a ready endpoint of a Service, without authorization. `port` may be empty if the Service has only one.
    ///
    /// # Errors
    /// Returns 404 if the Service does not exist, and 503 if it has no reachable endpoint.
    pub async fn send_to_service(
        &self,
        namespace: &str,
        name: &str,
        port: &str,
        request: Request<Body>,
    ) -> Result<http::Response<Body>, Box<Status>> {
        let backend = subresources::backend(&self.core, namespace, name, port)?;
        let uri = request.uri().clone();
        subresources::forward(request, uri, |outgoing| subresources::send(&self.core, &backend, None, outgoing)).await
    }

    /// Exempts the node `name`, whose agent runs in this process, from flow control. Only the first call has an effect.
    pub fn set_local_node(&self, name: &str) {
        self.core.flow_control.set_local_node(name);
    }

    /// Serves a connection accepted with [`serve::server_config`], until it closes or the server shuts down.
    ///
    /// # Errors
    /// Fails on a connection or HTTP protocol error.
    pub fn serve_connection(
        &self,
        stream: TlsStream<TcpStream>,
        connection: Connection,
    ) -> BoxFuture<'static, io::Result<()>> {
        serve::connection(self.core.clone(), self.mounts.clone(), stream, connection).boxed()
    }

    /// Returns the registry that `/metrics` renders.
    pub fn metrics(&self) -> &Metrics {
        &self.core.metrics.registry
    }

    /// Waits until the audit events so far are written, for at most a few seconds.
    pub async fn flush_audit_log(&self) {
        if let Some(auditor) = &self.core.config.audit {
            auditor.flush().await;
        }
    }

    /// Returns the watch cache, for in-process readers.
    pub fn cacher(&self) -> &Arc<Cacher> {
        &self.core.cacher
    }
}

/// Retries `attempt` while it fails because the store is unavailable or was compacted meanwhile.
async fn retry_while_unavailable<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    loop {
        match attempt().await {
            Err(error @ (StoreError::Unavailable(_) | StoreError::UnknownOutcome(_))) => {
                tracing::warn!(%error, "waiting for the store to become available");
                // An attempt normally waits for a leader itself. The delay prevents a busy loop if it fails
                // immediately.
                sleep(RETRY_DELAY).await;
            }
            // The rotation of the encryption key compacts up to the current revision, possibly between two reads.
            Err(StoreError::Compacted { .. }) => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn startup_retries_only_transient_store_errors() {
        let mut results = VecDeque::from([
            Err(StoreError::Unavailable("no leader".to_owned())),
            Err(StoreError::UnknownOutcome("leader changed".to_owned())),
            Err(StoreError::Compacted { requested: 36, compacted: 42 }),
            Ok(7),
            Err(StoreError::Io("disk failure".to_owned())),
            Ok(8),
        ]);
        let mut attempt = || std::future::ready(results.pop_front().unwrap());
        assert_eq!(retry_while_unavailable(&mut attempt).await.unwrap(), 7);
        assert!(matches!(retry_while_unavailable(&mut attempt).await, Err(StoreError::Io(_))));
    }
}
