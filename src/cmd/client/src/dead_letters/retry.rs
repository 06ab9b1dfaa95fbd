//! `coracle dead-letters retry`. The app's replicas deliver the letters; this command makes them due and waits.

use std::{collections::BTreeSet, time::Duration};

use cli_base::output::{print_hint, print_line};
use component_base::{Backoff, errors::printable};
use futures::{TryStreamExt, future::ready};
use guest_data_client::dead_letters::{DeadLetters, LetterKey};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt, api::ListParams};
use tokio::time::{Instant, sleep};

use super::{DeadLetterError, Selected, concurrently, describe_count, report::abbreviate};
use crate::ClientError;

/// The delay between listings. The key-value service has no watch.
const POLL: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// Fails unless all selected letters are delivered, each within `timeout` of the previous one.
pub(super) async fn retry(selected: &Selected, timeout: Duration) -> Result<(), ClientError> {
    let Selected { store, app, keys, .. } = selected;
    if !keys.is_empty() {
        print_hint(&format!("Retrying {}", describe_count(keys.len())));
        concurrently(keys, |key| store.resume(key)).try_collect::<()>().await?;
        store.retry_now(app).await?;
    }

    let remaining = wait(selected, timeout).await?;
    if !remaining.is_empty() {
        let cause = printable(&explain(selected, &remaining, timeout).await?);
        return Err(DeadLetterError::Undelivered { remaining: remaining.len(), selected: keys.len(), cause }.into());
    }
    print_line(&format!("delivered {}", describe_count(keys.len())));
    Ok(())
}

/// Lists the Pods of a workload that are running or about to.
pub(super) async fn replicas(client: &Client, namespace: &str, workload: &str) -> Result<Vec<Pod>, ClientError> {
    let active = ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed");
    let mut pods = Api::<Pod>::namespaced(client.clone(), namespace).list(&active).await?.items;
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none() && belongs_to(pod, workload));
    Ok(pods)
}

/// Returns the letters that remain when no further delivery can be expected.
async fn wait(selected: &Selected, timeout: Duration) -> Result<Vec<LetterKey>, ClientError> {
    let Selected { client, store, namespace, app, keys } = selected;
    let mut remaining = keys.clone();
    if replicas(client, namespace, app).await?.is_empty() {
        return Ok(remaining);
    }

    let mut progressed_at = Instant::now();
    let mut poll = POLL;
    while !remaining.is_empty() {
        sleep(poll.next_delay()).await;
        let stored = BTreeSet::from_iter(store.list(Some(app)).await?);
        let before = remaining.len();
        remaining.retain(|key| stored.contains(key));

        if remaining.len() < before {
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() >= timeout || are_stopped(store, &remaining).await? {
            break;
        }
    }
    Ok(remaining)
}

async fn are_stopped(store: &DeadLetters, keys: &[LetterKey]) -> Result<bool, ClientError> {
    let letters = concurrently(keys, |key| store.get(key));
    Ok(letters.try_all(|letter| ready(letter.is_some_and(|letter| letter.is_stopped))).await?)
}

async fn explain(selected: &Selected, remaining: &[LetterKey], timeout: Duration) -> Result<String, ClientError> {
    let Selected { client, store, namespace, app, .. } = selected;
    let pods = replicas(client, namespace, app).await?;
    if let Some(key) = remaining.iter().find(|key| !pods.iter().any(|pod| runs_consumer(pod, &key.consumer))) {
        let cause = format!("{app} has no running replica of container {}; retries start when it has", key.consumer);
        let is_running = |pod: &&Pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running");
        return Ok(match pods.iter().find(is_running) {
            Some(pod) => format!("{cause}, or move the letters with --pod {}", pod.name_any()),
            None => cause,
        });
    }

    let oldest = match remaining.first() {
        Some(key) => store.get(key).await?,
        None => None,
    };
    Ok(match oldest {
        Some(letter) if letter.is_stopped => format!("the handler still fails: {}", abbreviate(&letter.error)),
        // The stored error is that of an earlier attempt.
        _ => format!(
            "the handler still fails, or needs more than --timeout ({} s); see `coracle logs {app} -n {namespace}`",
            timeout.as_secs()
        ),
    })
}

fn belongs_to(pod: &Pod, workload: &str) -> bool {
    let replica_set = pod.labels().get("pod-template-hash").map(|hash| format!("{workload}-{hash}"));
    let owner = replica_set.as_deref().unwrap_or(workload);
    pod.name_any() == workload || pod.owner_references().iter().any(|reference| reference.name == owner)
}

/// Whether the Pod runs a container that may retry the letters of a [`LetterKey::consumer`].
fn runs_consumer(pod: &Pod, consumer: &str) -> bool {
    let name = pod.name_any();
    let (container, replica) = consumer.split_once('@').unwrap_or((consumer, name.as_str()));
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());

    let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
    let status = lists.flatten().flatten().find(|status| status.name == container);
    let is_running = status.and_then(|status| status.state.as_ref()).is_some_and(|state| state.running.is_some());
    is_running && (replica == name || Some(replica) == node)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pod_belongs_to_its_deployment_and_not_to_one_with_a_similar_name() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "shop-web-5d8f", "uid": "1"});
        let labels = json!({"pod-template-hash": "5d8f"});
        let metadata = json!({"name": "shop-web-5d8f-abcde", "labels": labels, "ownerReferences": [owner]});
        let pod: Pod = from_value(json!({"metadata": metadata})).unwrap();

        assert!(belongs_to(&pod, "shop-web"));
        assert!(!belongs_to(&pod, "shop"));
    }

    #[test]
    fn consumer_needs_its_container_running_on_its_node_or_in_its_pod() {
        let statuses = json!([{"name": "app", "state": {"running": {}}}, {"name": "down", "state": {"waiting": {}}}]);
        let pod: Pod = from_value(json!({
            "metadata": {"name": "db-0"},
            "spec": {"nodeName": "edge-1", "containers": []},
            "status": {"containerStatuses": statuses},
        }))
        .unwrap();

        for consumer in ["app", "app@db-0", "app@edge-1"] {
            assert!(runs_consumer(&pod, consumer), "{consumer}");
        }
        for consumer in ["down", "renamed", "app@db-1", "app@edge-2"] {
            assert!(!runs_consumer(&pod, consumer), "{consumer}");
        }
    }
}
