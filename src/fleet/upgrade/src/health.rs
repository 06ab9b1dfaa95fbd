//! Decides whether a host is healthy on a new binary.
//!
//! It must reach the API, its Node must be Ready, and so must the Pods that were Ready before. The API of a server is its own, and
//! responds only while that server replicates the store. A server of a site must also reach the hub, if it did before.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api_client::Reflector;
use component_base::Backoff;
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client, ResourceExt, api::ListParams, runtime::watcher};
use tokio::time::{Instant, sleep_until};

use crate::{HubCheck, Rollout, Trial, rollout::named};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Returns once the host has been healthy for the trial's minimum time. `on_problem` gets the reason whenever it is not.
pub async fn wait_until_healthy(
    client: &Client,
    node: Option<&str>,
    hub: Option<&HubCheck>,
    trial: &Trial,
    on_problem: impl Fn(&str),
) {
    let min_ready = Duration::from_secs(trial.min_ready_seconds);
    let mut backoff = RETRY_BACKOFF;
    on_problem("it does not reach the API");
    loop {
        while Rollout::get(client).await.is_err() {
            on_problem("it does not reach the API");
            backoff.wait().await;
        }

        match node {
            Some(node) => wait_for_node(client, node, &trial.ready_pods, min_ready, &on_problem).await,
            None => tokio::time::sleep(min_ready).await,
        }
        if let Some(check) = hub
            && let Err(problem) = check(client.clone()).await
        {
            on_problem(&format!("it does not reach the hub: {problem}"));
            backoff.wait().await;
            continue;
        }
        // A watch that has lost its connection reports no problem.
        if Rollout::get(client).await.is_ok() {
            return;
        }
    }
}

async fn wait_for_node(
    client: &Client,
    node: &str,
    ready_pods: &BTreeSet<String>,
    min_ready: Duration,
    on_problem: impl Fn(&str),
) {
    let ready_pods = ready_pods.clone();
    let mut nodes =
        Reflector::new(Api::<Node>::all(client.clone()), named(node), |node| is_node_ready(&node).then_some(()));
    let mut pods = Reflector::new(
        Api::<Pod>::all(client.clone()),
        watcher::Config::default().fields(&on_node(node)),
        move |pod| {
            let is_expected =
                pod.metadata.deletion_timestamp.is_none() && ready_pods.contains(pod.metadata.uid.as_ref()?);
            (is_expected && !is_pod_ready(&pod) && !has_finished(&pod)).then_some(())
        },
    );

    let mut ready_nodes = None::<BTreeMap<_, _>>;
    let mut unready_pods = None;
    let mut passes_at = None;
    loop {
        tokio::select! {
            Some(delta) = nodes.next() => {
                delta.apply_to(ready_nodes.get_or_insert_default());
            }
            Some(delta) = pods.next() => {
                delta.apply_to(unready_pods.get_or_insert_default());
            }
            Some(()) = OptionFuture::from(passes_at.map(sleep_until)) => return,
        }

        let (Some(ready_nodes), Some(unready_pods)) = (&ready_nodes, &unready_pods) else { continue };
        let problem = match unready_pods.keys().next() {
            _ if ready_nodes.is_empty() => Some("its Node is not Ready".to_owned()),
            pod => pod.map(|pod| format!("Pod {pod} is no longer Ready")),
        };
        passes_at = match problem {
            Some(problem) => {
                on_problem(&problem);
                None
            }
            None => passes_at.or_else(|| Instant::now().checked_add(min_ready)),
        };
    }
}

/// Returns the UIDs of the Ready Pods of a node.
pub(crate) async fn ready_pods(client: &Client, node: &str) -> kube::Result<BTreeSet<String>> {
    let pods = Api::<Pod>::all(client.clone());
    let mut parameters = ListParams::default().fields(&on_node(node)).limit(500);
    let mut uids = BTreeSet::new();
    loop {
        let page = pods.list(&parameters).await?;
        uids.extend(page.iter().filter(|pod| is_pod_ready(pod)).filter_map(ResourceExt::uid));
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(uids);
        }
    }
}

fn on_node(node: &str) -> String {
    format!("spec.nodeName={node}")
}

/// Whether a Pod has ended by itself. One that always restarts ends only if the node evicts or rejects it.
fn has_finished(pod: &Pod) -> bool {
    let restart_policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    restart_policy != Some("Always") && matches!(phase, Some("Succeeded" | "Failed"))
}

pub(crate) fn is_node_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn is_pod_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
