//! Keeps the listeners, the routing table and the endpoints in line with the API objects.

mod endpoints;
mod listeners;
mod service_index;
mod upstreams;
mod virtual_hosts;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use component_base::Tasks;
use futures::{StreamExt, stream, stream::BoxStream};
use ingress_config::secret;
use k8s_openapi::api::{
    core::v1::{Secret, Service},
    discovery::v1::EndpointSlice,
};
use kube::{
    Api, Client,
    runtime::{WatchStreamExt, watcher, watcher::Event},
};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::{Config, Shared, metrics::ProxyMetrics, upstream::Dialer};
use listeners::Listeners;
use upstreams::Upstreams;
use virtual_hosts::VirtualHosts;

/// The kernel has no event for a port that becomes free.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The routing table and the endpoints are rebuilt once for up to this many changes that are already queued.
const MAX_BATCH: usize = 256;

/// A watch event.
pub enum Change {
    Secret(Event<Arc<Secret>>),
    Service(Event<Arc<Service>>),
    Slice(Event<Arc<EndpointSlice>>),
}

/// Starts watches. Tests replace the API server here.
pub trait Source: Send + 'static {
    fn secrets(&self) -> BoxStream<'static, Change>;

    /// Services and EndpointSlices.
    fn services(&self) -> BoxStream<'static, Change>;
}

/// The API clients of the proxy's watches.
pub struct Clients {
    /// For the virtual hosts, which are always watched.
    pub secrets: Client,
    /// For Services and EndpointSlices, which are watched only while there is a virtual host.
    pub services: Client,
}

/// Runs the proxy until `tasks` stops. Requests in flight then get a few seconds to complete.
pub fn run(clients: Clients, config: Config, tasks: &Tasks) {
    tasks.spawn_graceful("ingress-proxy", reconcile(clients, config, tasks.stopping()));
}

pub async fn reconcile(source: impl Source, config: Config, stop: CancellationToken) {
    let shared = Arc::new(Shared {
        routes: ArcSwap::default(),
        dialer: Dialer::new(config.connector.clone(), &config.limits),
        limits: config.limits,
        metrics: ProxyMetrics::register(&config.metrics),
    });
    let mut virtual_hosts = VirtualHosts::new(config.problems.clone());
    let mut upstreams =
        Upstreams::new(config.traffic.clone(), config.threads.get(), config.limits.max_connections.div_ceil(2));
    let mut listeners = Listeners::new(config, shared.clone());

    let mut secrets = source.secrets().ready_chunks(MAX_BATCH);
    let mut services = None;
    let mut bind_retry = interval(BIND_RETRY_INTERVAL);
    bind_retry.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let changes = tokio::select! {
            () = stop.cancelled() => break,
            Some(changes) = secrets.next() => changes,
            Some(changes) = async { StreamExt::next(services.as_mut()?).await } => changes,
            _ = bind_retry.tick(), if listeners.has_failures() => {
                listeners.sync(&shared.routes.load_full().ports()).await;
                continue;
            }
        };

        for change in changes {
            match change {
                Change::Secret(event) => virtual_hosts.apply(event, &mut upstreams),
                Change::Service(event) => upstreams.apply_service(event),
                Change::Slice(event) => upstreams.apply_slice(event),
            }
        }
        upstreams.refresh_changed();
        let Some(table) = virtual_hosts.take_changed_table() else { continue };

        let ports = table.ports();
        shared.routes.store(Arc::new(table));
        listeners.sync(&ports).await;

        upstreams.remove_unused();
        if ports.is_empty() {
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
        changes(api_client::watcher(api, watcher::Config::default().labels(secret::LABEL)), Change::Secret)
    }

    fn services(&self) -> BoxStream<'static, Change> {
        let services = api_client::watcher(Api::all(self.services.clone()), watcher::Config::default());
        let slices = api_client::watcher(Api::all(self.services.clone()), watcher::Config::default());
        stream::select(changes(services, Change::Service), changes(slices, Change::Slice)).boxed()
    }
}

fn changes<K: k8s_openapi::Resource + Send + Sync + 'static>(
    events: impl futures::Stream<Item = watcher::Result<Event<Arc<K>>>> + Send + 'static,
    change: fn(Event<Arc<K>>) -> Change,
) -> BoxStream<'static, Change> {
    let log = |error: &watcher::Error| tracing::warn!(kind = K::KIND, %error, "watch failed; retrying");
    events.default_backoff().filter_map(move |event| async move { event.inspect_err(log).ok().map(change) }).boxed()
}
