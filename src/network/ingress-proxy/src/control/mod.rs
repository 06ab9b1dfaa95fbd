//! Keeps the listeners, the routing table and the endpoints in line with the API objects.

mod endpoints;
mod listeners;
mod restrictions;
mod sockets;
mod upstreams;
mod virtual_hosts;

use std::{sync::Arc, time::Duration};

use api_client::{ClusterWatches, Delta, Reflector};
use component_base::Tasks;
use futures::{StreamExt, stream, stream::BoxStream};
use ingress_config::secret;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, runtime::watcher};
use service_traffic::ServiceName;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::{Config, Shared};
pub use endpoints::{ServiceSummary, SliceSummary};
use listeners::Listeners;
use upstreams::Upstreams;
use virtual_hosts::VirtualHosts;

/// The kernel has no event for a port that becomes free.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The routing table and the endpoints are rebuilt once for up to this many changes that are already queued.
const MAX_BATCH: usize = 256;

/// A change to the watched objects.
pub enum Change {
    Secret(Delta<Arc<Secret>>),
    Service(Delta<(ServiceName, ServiceSummary)>),
    Slice(Delta<(ServiceName, SliceSummary)>),
}

/// Starts watches. Tests replace the API server here.
pub trait Source: Send + 'static {
    fn secrets(&self) -> BoxStream<'static, Change>;

    /// Services and EndpointSlices.
    fn services(&self) -> BoxStream<'static, Change>;
}

/// The API clients of the proxy's watches.
pub struct Clients {
    /// For the virtual hosts, which are watched while the node is selected.
    pub secrets: Client,
    /// For Services and EndpointSlices, to which the proxy subscribes only while there is a virtual host.
    pub watches: ClusterWatches,
}

/// Runs the proxy until `tasks` stops. Requests in flight then get a few seconds to complete.
pub fn run(clients: Clients, config: Config, tasks: &Tasks) {
    tasks.spawn_graceful("ingress-proxy", reconcile(clients, config, tasks.stopping()));
}

pub async fn reconcile(source: impl Source, config: Config, stop: CancellationToken) {
    let shared = Arc::new(Shared::new(&config));
    let mut is_selected = config.is_selected.clone();
    let mut address_states = config.address_states.clone();
    let mut virtual_hosts = VirtualHosts::new(shared.clone(), config.problems.clone());
    let mut upstreams = Upstreams::new(
        config.traffic.clone(),
        config.threads.get(),
        config.limits.max_connections.div_ceil(2),
        config.cluster_domain.clone(),
    );
    let mut listeners = Listeners::new(config, shared.clone());

    let mut secrets = is_selected.borrow_and_update().then(|| source.secrets().ready_chunks(MAX_BATCH));
    let mut services = None;
    let mut bind_retry = interval(BIND_RETRY_INTERVAL);
    bind_retry.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let changes = tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = is_selected.changed() => {
                if *is_selected.borrow_and_update() {
                    secrets.get_or_insert_with(|| source.secrets().ready_chunks(MAX_BATCH));
                } else {
                    secrets = None;
                    virtual_hosts.clear();
                }
                Vec::new()
            }
            Some(changes) = async { StreamExt::next(secrets.as_mut()?).await } => changes,
            Some(changes) = async { StreamExt::next(services.as_mut()?).await } => changes,
            Ok(()) = address_states.changed() => {
                listeners.sync(&shared.routes.load_full().listeners()).await;
                continue;
            }
            _ = bind_retry.tick(), if listeners.has_failures() => {
                listeners.sync(&shared.routes.load_full().listeners()).await;
                continue;
            }
        };

        for change in changes {
            match change {
                Change::Secret(delta) => virtual_hosts.apply(delta, &mut upstreams),
                Change::Service(delta) => upstreams.apply_service(delta),
                Change::Slice(delta) => upstreams.apply_slice(delta),
            }
        }
        upstreams.refresh_changed();
        let Some(table) = virtual_hosts.take_changed_table() else { continue };

        let keys = table.listeners();
        shared.routes.store(Arc::new(table));
        listeners.set_addresses(virtual_hosts.addresses());
        listeners.sync(&keys).await;
        listeners.close_unauthorized_relays();

        upstreams.remove_unused();
        if keys.is_empty() {
            services = None;
            upstreams.clear_objects();
        } else if services.is_none() {
            services = Some(source.services().ready_chunks(MAX_BATCH));
        }
    }

    listeners.shut_down().await;
}

impl Source for Clients {
    fn secrets(&self) -> BoxStream<'static, Change> {
        let api = Api::namespaced(self.secrets.clone(), secret::NAMESPACE);
        let selector = watcher::Config::default().labels(secret::LABEL);
        Reflector::objects(api, selector).into_stream().map(Change::Secret).boxed()
    }

    fn services(&self) -> BoxStream<'static, Change> {
        let services = self.watches.services.subscribe(|service| ServiceSummary::of(&service));
        let slices = self.watches.slices.subscribe(|slice| SliceSummary::of(&slice));
        stream::select(services.into_stream().map(Change::Service), slices.into_stream().map(Change::Slice)).boxed()
    }
}
