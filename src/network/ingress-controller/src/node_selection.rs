//! Marks the nodes outside the node selector with [`EXCLUDED_NODE_LABEL`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api_client::Reflector;
use apimachinery::selectors::matches_selector;
use component_base::Backoff;
use ingress_config::EXCLUDED_NODE_LABEL;
use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::apis::meta::v1::LabelSelector};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
    runtime::watcher::Config,
};
use serde_json::json;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(30));

/// Without a selector, it returns once no node has the label.
pub async fn run(client: Client, selector: Option<LabelSelector>) {
    let api = Api::<Node>::all(client);
    let has_selector = selector.is_some();
    let watched = if has_selector { Config::default() } else { Config::default().labels(EXCLUDED_NODE_LABEL) };
    // Only the nodes whose label is wrong have a value: whether they are to be excluded.
    let mut nodes = Reflector::new(api.clone(), watched, move |node: Arc<Node>| {
        let is_excluded = selector.is_some() && !matches_selector(selector.as_ref(), node.labels());
        (is_excluded != node.labels().contains_key(EXCLUDED_NODE_LABEL)).then_some(is_excluded)
    });

    let mut outdated = BTreeMap::new();
    let mut backoff = BACKOFF;
    loop {
        tokio::select! {
            delta = nodes.next() => {
                let Some(delta) = delta else { return };
                delta.apply_to(&mut outdated);
            }
            () = backoff.wait(), if !outdated.is_empty() => {}
        }

        for (key, is_excluded) in outdated.clone() {
            let patch = json!({"metadata": {"labels": {EXCLUDED_NODE_LABEL: is_excluded.then_some("true")}}});
            match api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => {
                    outdated.remove(&key);
                    backoff.reset();
                }
                Err(error) => tracing::warn!(%error, node = key.name, "failed to label the node; retrying"),
            }
        }
        if !has_selector && outdated.is_empty() {
            return;
        }
    }
}
