//! Keeps the [`NodeTable`] up to date.

use std::{collections::BTreeMap, sync::Arc};

use api_client::{Delta, SharedWatch};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::watch;

use crate::node_table::{NodeInfo, NodeTable};

/// Publishes a new table whenever a relevant field changes. Heartbeats and other status updates publish nothing.
pub async fn run(source: SharedWatch<Node>, publisher: watch::Sender<Arc<NodeTable>>) {
    let mut deltas = source.subscribe(|node| Some(Arc::new(NodeInfo::new(&node))));
    let mut nodes = BTreeMap::new();

    loop {
        let delta = deltas.next().await;
        let is_same_list = matches!(&delta, Delta::Replace(listed) if *listed == nodes);
        if !is_same_list && delta.apply_to(&mut nodes) {
            publisher.send_replace(Arc::new(NodeTable::new(nodes.values().cloned())));
        }
    }
}
