//! A Pod watch that costs the client little: the server filters the events, and only a few fields are decoded.

use std::{collections::HashMap, net::IpAddr};

use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use kube::{Client, api::WatchEvent};
use serde::Deserialize;

use super::{Cluster, core_path};
use crate::{
    deadline::{next_of, with_deadline},
    error::BenchError,
};

/// The fields of a Pod that benchmarks read.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct PodSummary {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    deletion_timestamp: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Status {
    #[serde(rename = "podIP")]
    pod_ip: Option<IpAddr>,
    conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

impl PodSummary {
    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    pub fn node(&self) -> &str {
        &self.spec.node_name
    }

    pub fn ip(&self) -> Result<IpAddr, BenchError> {
        self.status.pod_ip.ok_or_else(|| BenchError::Other(format!("Pod {} has no IP", self.name())))
    }

    pub fn is_ready(&self) -> bool {
        self.has_condition("Ready")
    }

    /// Whether an extra Pod was requested because this one's node failed.
    pub fn is_replaced(&self) -> bool {
        self.has_condition("coracle.dev/Replaced")
    }

    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    fn has_condition(&self, name: &str) -> bool {
        self.status.conditions.iter().any(|condition| condition.r#type == name && condition.status == "True")
    }
}

/// A watch on Pods that starts with the current ones, and starts again with them whenever the server ends it.
pub struct PodWatch {
    client: Client,
    uri: String,
    events: BoxStream<'static, kube::Result<WatchEvent<PodSummary>>>,
}

impl PodWatch {
    /// Watches the collection at `path`. `selectors` is a URL-encoded query.
    pub async fn open(client: &Client, path: &str, selectors: &str) -> Result<Self, BenchError> {
        let uri = format!("{path}?watch=true&resourceVersion=0&timeoutSeconds=300&{selectors}");
        let mut watch = Self { client: client.clone(), uri, events: futures::stream::empty().boxed() };
        watch.reopen().await?;
        Ok(watch)
    }

    async fn reopen(&mut self) -> Result<(), BenchError> {
        let request = http::Request::get(&self.uri).body(Vec::new()).map_err(kube::Error::HttpError)?;
        self.events = self.client.request_events::<PodSummary>(request).await?.boxed();
        Ok(())
    }

    /// Returns the next Pod that is added or modified.
    pub async fn next(&mut self) -> Result<PodSummary, BenchError> {
        loop {
            match self.events.try_next().await? {
                Some(WatchEvent::Added(pod) | WatchEvent::Modified(pod)) => return Ok(pod),
                Some(WatchEvent::Deleted(_) | WatchEvent::Bookmark(_)) => {}
                Some(WatchEvent::Error(_)) | None => self.reopen().await?,
            }
        }
    }

    /// Waits until `count` different Pods have matched, and returns them. `what` describes them in the timeout error.
    pub async fn collect(
        mut self,
        what: &str,
        count: usize,
        matches: fn(&PodSummary) -> bool,
    ) -> Result<Vec<PodSummary>, BenchError> {
        let mut pods = HashMap::with_capacity(count);
        while pods.len() < count {
            let what = next_of(what, pods.len(), count);
            let one_more = async {
                loop {
                    let pod = self.next().await?;
                    if matches(&pod) && pods.insert(pod.name().to_owned(), pod).is_none() {
                        return Ok(());
                    }
                }
            };
            with_deadline(&what, one_more).await?;
        }
        Ok(pods.into_values().collect())
    }
}

impl Cluster {
    /// Waits until `count` Pods with the label `app` are Ready, and returns them.
    pub async fn ready(&self, app: &str, count: usize) -> Result<Vec<PodSummary>, BenchError> {
        let selectors = format!("labelSelector=app%3D{app}&fieldSelector=status.phase%3DRunning");
        let watch = PodWatch::open(&self.client, &core_path("pods"), &selectors).await?;
        watch.collect(&format!("Ready Pods of {app}"), count, PodSummary::is_ready).await
    }
}
