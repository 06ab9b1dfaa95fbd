//! The watches of Services, EndpointSlices, Nodes and outages.

use std::sync::Arc;

use api_client::{Delta, Object, Reflector};
use cluster_network::Datapath;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::api::{core::v1::Node, discovery::v1::EndpointSlice};
use kube::{Api, Client, runtime::watcher};
use prometheus_client::metrics::counter::Counter;

use crate::{Config, metrics::ProxyMetrics, model, nodes::HostNode, proxy::WatchEvent};

pub fn start(config: &Config, client: &Client, metrics: &ProxyMetrics) -> BoxStream<'static, WatchEvent> {
    let services = watch_all(client, metrics.service_changes.clone(), model::service_entry);

    let node_name = config.node_name.clone();
    let slice_entry = move |slice: Arc<EndpointSlice>| model::slice_entry(&slice, &node_name);
    let slices = watch_all(client, metrics.endpoint_changes.clone(), slice_entry);

    let outages = stream::unfold(config.outages.clone(), |mut outages| async {
        outages.changed().await.ok()?;
        let current = outages.borrow_and_update().clone();
        Some((current, outages))
    });

    let watches = [
        services.map(WatchEvent::Service).boxed(),
        slices.map(WatchEvent::Slice).boxed(),
        watch_nodes(config, client).map(WatchEvent::Node).boxed(),
        outages.map(WatchEvent::Outages).boxed(),
    ];
    stream::select_all(watches).boxed()
}

/// Watches all objects of a resource, and counts the watcher's events in `counter`.
fn watch_all<K: Object, V: Send + 'static>(
    client: &Client,
    counter: Counter,
    project: impl FnMut(Arc<K>) -> Option<V> + Send + 'static,
) -> BoxStream<'static, Delta<V>> {
    let events = api_client::watcher(Api::<K>::all(client.clone()), watcher::Config::default());
    let events = events.map_ok(move |event| {
        counter.inc();
        event
    });
    Reflector::from_events::<K, Arc<K>>(events.boxed(), project).into_stream()
}

fn watch_nodes(config: &Config, client: &Client) -> BoxStream<'static, Delta<HostNode>> {
    let own_name = config.node_name.clone();
    // Only agents of the userspace datapath can share a host, so only they need the other Nodes.
    let selector = match config.network.datapath() {
        Datapath::Kernel => watcher::Config::default().fields(&format!("metadata.name={own_name}")),
        Datapath::Userspace => watcher::Config::default(),
    };
    Reflector::new(Api::<Node>::all(client.clone()), selector, move |node| HostNode::of(&node, &own_name)).into_stream()
}
