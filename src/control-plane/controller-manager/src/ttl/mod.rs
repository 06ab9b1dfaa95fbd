//! The TTL controller. Annotates nodes with how long kubelets may cache Secrets and ConfigMaps.

pub mod plan;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::{CachedApi, Context, Key, Outcome, Queue, ignore_not_found, spawn_workers};

const NAME: &str = "ttl-controller";
const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";

/// Starts the TTL controller.
pub fn start(context: &Context) {
    let (client, _) = context.client_and_recorder(NAME);
    let nodes = context.informers.of::<Node>();
    let queue = Queue::new(context.clock.clone());
    let node_queue = queue.clone();
    let node_cache = nodes.clone();
    let last: Arc<Mutex<Option<u32>>> = Arc::default();
    let current = last.clone();
    nodes.on_change(move |change| {
        let ttl = plan::seconds(node_cache.len(), *current.lock());
        // Update all nodes when the cluster size crosses a boundary.
        if current.lock().replace(ttl) != Some(ttl) {
            node_cache.list().iter().for_each(|node| node_queue.add(Key::of(&**node)));
        }
        node_queue.add(Key::of(&**change.object()));
    });

    let nodes = CachedApi::new(client, nodes, context.clock.clone());
    spawn_workers(context, NAME, 1, &queue, move |key: Key| {
        let nodes = nodes.clone();
        let last = last.clone();
        async move {
            let Some(node) = nodes.cache().get(&key) else { return Ok(Outcome::Done) };
            let seconds = plan::seconds(nodes.cache().len(), *last.lock()).to_string();
            if node.annotations().get(ANNOTATION) == Some(&seconds) {
                return Ok(Outcome::Done);
            }
            ignore_not_found(nodes.patch(&key, &json!({"metadata": {"annotations": {ANNOTATION: seconds}}})).await)?;
            Ok(Outcome::Done)
        }
    });
}
