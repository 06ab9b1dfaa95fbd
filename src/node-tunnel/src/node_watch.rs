//! Keeps the [`NodeTable`] up to date.

use std::{collections::HashMap, mem, pin::pin, sync::Arc};

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, ResourceExt,
    runtime::{WatchStreamExt, watcher, watcher::Event},
};
use tokio::sync::watch;

use crate::node_table::{NodeInfo, NodeTable};

/// Publishes a new table whenever a relevant field changes. Heartbeats and other status updates publish nothing.
pub async fn run(client: kube::Client, publisher: watch::Sender<Arc<NodeTable>>) {
    let mut events = pin!(api_client::watcher(Api::<Node>::all(client), watcher::Config::default()).default_backoff());
    let (mut nodes, mut listed) = (HashMap::new(), HashMap::new());

    while let Some(event) = events.next().await {
        let mut changed = false;
        match event {
            Ok(Event::Init) => listed.clear(),
            Ok(Event::InitApply(node)) => drop(listed.insert(node.name_any(), Arc::new(NodeInfo::new(&node)))),
            Ok(Event::InitDone) => {
                changed = nodes != listed;
                nodes = mem::take(&mut listed);
            }
            Ok(Event::Apply(node)) => {
                let info = Arc::new(NodeInfo::new(&node));
                changed = nodes.insert(node.name_any(), info.clone()) != Some(info);
            }
            Ok(Event::Delete(node)) => changed = nodes.remove(&node.name_any()).is_some(),
            Err(error) => tracing::warn!(%error, "failed to watch Nodes; retrying"),
        }

        if changed {
            publisher.send_replace(Arc::new(NodeTable::new(nodes.values().cloned())));
        }
    }
}
