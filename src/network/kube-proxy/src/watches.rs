//! The watches of Services, EndpointSlices, Nodes and outages.

use std::sync::Arc;

use api_client::{ClusterWatches, Delta, Object, Reflector, SharedWatch};
use cluster_network::Datapath;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::api::{core::v1::Node, discovery::v1::EndpointSlice};
use kube::{Api, Client, runtime::watcher};
use prometheus_client::metrics::counter::Counter;

use crate::{Config, metrics::ProxyMetrics, model, nodes::HostNode, proxy::WatchEvent};

pub fn start(
    config: &Config,
    client: &Client,
    shared: &ClusterWatches,
    metrics: &ProxyMetrics,
) -> BoxStream<'static, WatchEvent> {
    let services = watch_all(&shared.services, metrics.service_changes.clone(), model::service_entry);

    let node_name = config.node_name.clone();
    let slice_entry = move |slice: Arc<EndpointSlice>| model::slice_entry(&slice, &node_name);
    let slices = watch_all(&shared.slices, metrics.endpoint_changes.clone(), slice_entry);

    let outages = stream::unfold(config.outages.clone(), |mut outages| async {
        outages.changed().await.ok()?;
        let current = outages.borrow_and_update().clone();
        Some((current, outages))
    });

    let watches = [
        services.map(WatchEvent::Service).boxed(),
        slices.map(WatchEvent::Slice).boxed(),
        watch_nodes(config, client, &shared.nodes).map(WatchEvent::Node).boxed(),
        outages.map(WatchEvent::Outages).boxed(),
    ];
    stream::select_all(watches).boxed()
}

/// Subscribes to `watch`, and counts the listed and changed objects in `counter`.
fn watch_all<K: Object, V: Send + 'static>(
    watch: &SharedWatch<K>,
    counter: Counter,
    project: impl Fn(Arc<K>) -> Option<V> + Send + Sync + 'static,
) -> BoxStream<'static, Delta<V>> {
    let subscription = watch.subscribe(move |object| {
        counter.inc();
        project(object)
    });
    subscription.into_stream()
}

fn watch_nodes(config: &Config, client: &Client, all: &SharedWatch<Node>) -> BoxStream<'static, Delta<HostNode>> {
    let own_name = config.node_name.clone();
    let by_name = watcher::Config::default().fields(&format!("metadata.name={own_name}"));
    let project = move |node: Arc<Node>| HostNode::of(&node, &own_name);

    // Only agents of the userspace datapath can share a host, so only they need the other Nodes.
    match config.network.datapath() {
        Datapath::Kernel => Reflector::new(Api::all(client.clone()), by_name, project).into_stream(),
        Datapath::Userspace => all.subscribe(project).into_stream(),
    }
}
