//! Keeps the [`NodeTable`] up to date.

use std::{collections::BTreeMap, sync::Arc};

use api_client::{Delta, Reflector};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, runtime::watcher::Config};
use tokio::sync::watch;

use crate::node_table::{NodeInfo, NodeTable};

/// Publishes a new table whenever a relevant field changes. Heartbeats and other status updates publish nothing.
pub async fn run(client: kube::Client, publisher: watch::Sender<Arc<NodeTable>>) {
    let api = Api::<Node>::all(client);
    let mut reflector = Reflector::new(api, Config::default(), |node| Some(Arc::new(NodeInfo::new(&node))));
    let mut nodes = BTreeMap::new();

    while let Some(delta) = reflector.next().await {
        let is_same_list = matches!(&delta, Delta::Replace(listed) if *listed == nodes);
        if !is_same_list && delta.apply_to(&mut nodes) {
            publisher.send_replace(Arc::new(NodeTable::new(nodes.values().cloned())));
        }
    }
}
