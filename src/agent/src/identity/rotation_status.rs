//! Reports on the Node that it has followed a certificate rotation. `coracle certificate rotate --finish` requires this
//! of every node.

use std::{path::PathBuf, sync::Arc, time::Duration};

use apimachinery::meta::CERTIFICATE_GENERATION;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
    runtime::{WatchStreamExt, watcher},
};
use serde_json::json;

use super::{Identity, key_pair::CertifiedKeyPair};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Keeps the annotation current. It watches nothing in a cluster that has never had a rotation.
pub(super) async fn report(identity: Arc<Identity>, client: kube::Client) {
    let mut published = identity.trust.published.subscribe();
    if published.wait_for(|published| published.generation > 0).await.is_err() {
        return;
    }

    let (nodes, name) = (Api::<Node>::all(client), &identity.node_name);
    let selector = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let mut events = api_client::watcher(nodes.clone(), selector).default_backoff().applied_objects().boxed();
    let (mut reported, mut failed) = (None, false);
    loop {
        tokio::select! {
            Some(event) = events.next() => {
                reported = event.ok().map(|node| node.annotations().get(CERTIFICATE_GENERATION).cloned().unwrap_or_default());
            }
            _ = published.changed() => {}
            () = identity.renewed.notified() => {}
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
        }

        failed = false;
        let generation = published.borrow().generation.to_string();
        if reported.as_ref() == Some(&generation) || !has_current_certificates(&identity, &generation) {
            continue;
        }

        let patch = Patch::Merge(json!({"metadata": {"annotations": {CERTIFICATE_GENERATION: generation}}}));
        match nodes.patch(name, &PatchParams::default(), &patch).await {
            Ok(_) => reported = Some(generation),
            // The watch reports when the Node is registered.
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => {
                tracing::warn!(%error, "failed to report the renewed certificates; retrying");
                failed = true;
            }
        }
    }
}

/// Checks the persisted certificates, which are the ones that the node would use after a restart.
fn has_current_certificates(identity: &Identity, generation: &str) -> bool {
    let read = |path: PathBuf| CertifiedKeyPair::read(&path).ok().flatten();
    let (client, serving) = (read(identity.files.client()), read(identity.files.serving()));

    let published = identity.trust.published.borrow();
    published.generation.to_string() == generation
        && client.is_some_and(|client| published.is_current_client(&client))
        && serving.is_some_and(|serving| published.is_current_serving(&serving))
}
