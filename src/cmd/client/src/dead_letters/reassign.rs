//! `coracle dead-letters retry --pod`: moves letters to a Pod's consumer, for when their own no longer exists.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use guest_data_client::dead_letters::{DeadLetters, Letter, LetterKey};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{DeadLetterError, Selected, concurrently, retry::replicas};
use crate::ClientError;

/// The label of a StatefulSet's or DaemonSet's Pods, each of which is a consumer of its own.
const REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// Moves the selected letters to the Pod `name`, and returns their new keys.
pub(super) async fn reassign(selected: &Selected, name: &str) -> Result<Vec<LetterKey>, ClientError> {
    let Selected { client, store, namespace, app, keys } = selected;
    let pods = replicas(client, namespace, app).await?;
    let Some(pod) = pods.iter().find(|pod| pod.name_any() == name) else {
        return Err(DeadLetterError::NotAReplica { app: app.clone(), pod: name.to_owned() }.into());
    };

    // Nothing moves unless every letter can. An interrupted move leaves two copies, which get the same key.
    let moved = keys.iter().map(|key| key_in(pod, key)).collect::<Result<BTreeSet<_>, _>>()?;
    concurrently(keys, |key| move_letter(store, key, pod)).try_collect::<()>().await?;
    Ok(moved.into_iter().collect())
}

async fn move_letter(store: &DeadLetters, key: &LetterKey, pod: &Pod) -> Result<(), ClientError> {
    let new_key = key_in(pod, key)?;
    if new_key == *key {
        return Ok(());
    }

    if let Some(letter) = store.get(key).await?
        && let Some(payload) = store.payload(key, &letter).await?
    {
        store.put(&new_key, Letter { chunks: 0, ..letter }, &payload).await?;
    }
    Ok(store.remove(key).await?)
}

/// Returns the key under which `pod` retries a letter: in the container of the same name, or else in its only one.
fn key_in(pod: &Pod, key: &LetterKey) -> Result<LetterKey, DeadLetterError> {
    let original = key.consumer.split_once('@').map_or(key.consumer.as_str(), |(container, _)| container);
    let no_container = || DeadLetterError::NoContainer { pod: pod.name_any(), container: original.to_owned() };
    let spec = pod.spec.as_ref().ok_or_else(no_container)?;
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let container = match spec.containers.as_slice() {
        _ if containers.any(|container| container.name == original) => original,
        [only] => only.name.as_str(),
        _ => return Err(no_container()),
    };

    let is_daemon = pod.owner_references().iter().any(|owner| owner.kind == "DaemonSet");
    let consumer = match &spec.node_name {
        Some(node) if is_daemon => format!("{container}@{node}"),
        _ if pod.labels().contains_key(REVISION_HASH_LABEL) => format!("{container}@{}", pod.name_any()),
        _ => container.to_owned(),
    };
    Ok(LetterKey { consumer, ..key.clone() })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn letter_moves_to_the_same_or_the_only_container_of_the_replica() {
        let key = LetterKey { workload: "db".into(), consumer: "app@db-9".into(), id: "1".into(), bytes: 600 };
        for (kind, containers, expected) in [
            ("StatefulSet", json!([{"name": "proxy"}, {"name": "app"}]), Some("app@db-0")),
            ("DaemonSet", json!([{"name": "renamed"}]), Some("renamed@edge-1")),
            ("StatefulSet", json!([{"name": "proxy"}, {"name": "renamed"}]), None),
        ] {
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "db", "uid": "1"});
            let metadata = json!({"name": "db-0", "labels": {REVISION_HASH_LABEL: "1"}, "ownerReferences": [owner]});
            let spec = json!({"nodeName": "edge-1", "containers": containers});
            let pod: Pod = from_value(json!({"metadata": metadata, "spec": spec})).unwrap();

            assert_eq!(key_in(&pod, &key).ok().map(|key| key.consumer).as_deref(), expected, "{kind}");
        }
    }
}
