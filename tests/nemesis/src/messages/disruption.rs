//! The faults that affect only the broker and the apps.
//!
//! Each round restarts the broker, updates the apps, drains a node of them, scales them to zero and makes their inserts fail.

use std::time::Duration;

use http::Method;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use serde_json::json;
use tokio::time::sleep;

use super::{
    Messages,
    apps::{ALLOW_INSERTS, App, PODS, REJECT_INSERTS, set_unschedulable},
};
use crate::{
    cluster::Cluster,
    liveness::eventually,
    pods::{READY_TIMEOUT, request_any},
};

/// A kind of disruption. Each applies to all apps at once.
#[derive(Debug, Clone, Copy)]
pub enum Disruption {
    BrokerRestart,
    RollingUpdate,
    /// Cordons a node and evicts the apps' Pods from it, like `kubectl drain --pod-selector`.
    Drain,
    ScaleToZero,
    /// The databases reject every insert. The Pods do not change.
    FailingHandler,
}

impl Disruption {
    pub const ALL: [Self; 5] =
        [Self::BrokerRestart, Self::RollingUpdate, Self::Drain, Self::ScaleToZero, Self::FailingHandler];

    /// Causes the disruption, and ends it after a random time.
    pub async fn inject(self, messages: &Messages, random: &mut StdRng) -> Result<(), String> {
        let cluster = &*messages.cluster;
        let duration = Duration::from_secs(random.random_range(5..20));
        match self {
            Self::BrokerRestart => messages.broker.lock().await.restart(duration).await?,
            Self::RollingUpdate => {
                let revision = random.random::<u64>().to_string();
                for app in App::ALL {
                    app.patch(cluster, json!({"template": {"metadata": {"annotations": {"revision": revision}}}}))
                        .await?;
                }
                sleep(duration).await;
            }
            Self::Drain => {
                let pods = eventually(READY_TIMEOUT, || scheduled_pods(cluster)).await?;
                let pod = pods.choose(random).ok_or("the apps have no Pods")?;
                set_unschedulable(cluster, &pod.node, true).await?;
                eventually(READY_TIMEOUT, || evict_from(cluster, &pod.node)).await?;
                sleep(duration).await;
                set_unschedulable(cluster, &pod.node, false).await?;
            }
            Self::ScaleToZero => {
                for app in App::ALL {
                    app.roll_out(cluster, 0).await?;
                }
                sleep(duration).await;
                for app in App::ALL {
                    app.patch(cluster, json!({"replicas": app.replicas})).await?;
                }
            }
            Self::FailingHandler => {
                messages.sql(REJECT_INSERTS).await?;
                sleep(duration).await;
                messages.sql(ALLOW_INSERTS).await?;
            }
        }
        Ok(())
    }
}

struct Pod {
    name: String,
    node: String,
}

/// Returns the apps' Pods that have a node and are not terminating. Fails if there are none, as after scaling to zero.
async fn scheduled_pods(cluster: &Cluster) -> Result<Vec<Pod>, String> {
    let pods = list_pods(cluster).await?;
    if pods.is_empty() { Err("no Pod is scheduled".to_owned()) } else { Ok(pods) }
}

async fn evict_from(cluster: &Cluster, node: &str) -> Result<(), String> {
    for Pod { name, .. } in list_pods(cluster).await?.into_iter().filter(|pod| pod.node == node) {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        request_any(cluster, Method::POST, &format!("{PODS}/{name}/eviction"), Some(&eviction)).await?;
    }
    Ok(())
}

async fn list_pods(cluster: &Cluster) -> Result<Vec<Pod>, String> {
    let list = request_any(cluster, Method::GET, PODS, None).await?;
    let mut pods = Vec::new();
    for pod in list["items"].as_array().into_iter().flatten() {
        if let (Some(name), Some(node)) = (pod["metadata"]["name"].as_str(), pod["spec"]["nodeName"].as_str())
            && pod["metadata"]["deletionTimestamp"].is_null()
        {
            pods.push(Pod { name: name.to_owned(), node: node.to_owned() });
        }
    }
    Ok(pods)
}
