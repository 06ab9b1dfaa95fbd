//! The cluster under test: a client, the cluster's processes, and a dedicated namespace.

mod client;
mod pod_watch;
mod workload;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use k8s_openapi::{
    NamespaceResourceScope,
    api::core::v1::{Event, Namespace, ServiceAccount},
};
use kube::{
    Api, Client, Config,
    api::{DeleteParams, ListParams},
    runtime::wait::await_condition,
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};

pub use self::{
    client::{client, connect, load_config, send},
    pod_watch::{PodSummary, PodWatch},
    workload::Workload,
};
use crate::{
    command::{self, Log},
    deadline::with_timeout,
    error::BenchError,
    processes::Processes,
};

/// The namespace of all benchmark workloads.
pub const NAMESPACE: &str = "bench";
const NAMESPACE_DELETION_TIMEOUT: Duration = Duration::from_secs(600);
const EXPLAINING_EVENTS: u32 = 3;

/// A connection to the cluster under test.
pub struct Cluster {
    pub client: Client,
    pub config: Config,
    /// `None` selects kubectl's default.
    pub kubeconfig: Option<PathBuf>,
    pub processes: Processes,
    /// `None` unless this is a Coracle cluster that `bench` started.
    pub installation: Option<Installation>,
}

/// The files of a cluster that `bench` started.
#[derive(Clone)]
pub struct Installation {
    pub binary: PathBuf,
    pub data_dir: PathBuf,
    pub log: Log,
}

/// The path of a core resource in the benchmark namespace.
pub fn core_path(resource: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/{resource}")
}

/// The path of a resource of `api_version` in the benchmark namespace.
pub fn group_path(api_version: &str, resource: &str) -> String {
    format!("/apis/{api_version}/namespaces/{NAMESPACE}/{resource}")
}

/// Converts a manifest to its typed object.
pub fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> Result<T, BenchError> {
    Ok(serde_json::from_value(value)?)
}

/// Sums the series of the metric `name` whose labels contain `labels`, in Prometheus' text format.
pub fn sum_series(metrics: &str, name: &str, labels: &str) -> f64 {
    let prefix = format!("{name}{{");
    let series = metrics.lines().filter(|line| line.starts_with(&prefix) && line.contains(labels));
    // A timestamp may follow the value.
    let values = series.filter_map(|line| line.rsplit_once("} ")?.1.split(' ').next()?.parse::<f64>().ok());
    values.fold(0.0, |sum, value| sum + value)
}

impl Cluster {
    /// Connects and re-creates the benchmark namespace.
    pub async fn connect(kubeconfig: Option<PathBuf>, processes: Processes) -> Result<Self, BenchError> {
        let config = load_config(kubeconfig.as_deref()).await?;
        let cluster = Self { client: client(config.clone())?, config, kubeconfig, processes, installation: None };
        cluster.delete_namespace().await?;
        cluster.create("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}})).await?;

        // Pods are not admitted without it, and a controller may or may not create it first.
        let account = from_json(json!({"metadata": {"name": "default"}}))?;
        match cluster.api::<ServiceAccount>().create(&Default::default(), &account).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(cluster),
            result => result.map(|_| cluster).map_err(BenchError::from),
        }
    }

    /// Returns an API handle scoped to the benchmark namespace.
    pub fn api<K: kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    /// Creates `object` in the collection at `path`, and returns the response without decoding it.
    pub async fn create(&self, path: &str, object: &Value) -> Result<String, BenchError> {
        send(&self.client, http::Method::POST, path, Some(object)).await
    }

    /// Returns the response to a GET without decoding it.
    pub async fn get(&self, path: &str) -> Result<String, BenchError> {
        send(&self.client, http::Method::GET, path, None).await
    }

    /// Counts the items of a list.
    pub async fn count(&self, path: &str) -> Result<usize, BenchError> {
        #[derive(Deserialize)]
        struct List {
            items: Vec<IgnoredAny>,
        }
        Ok(serde_json::from_str::<List>(&self.get(path).await?)?.items.len())
    }

    /// Counts the requests that the API server has rejected with 429.
    pub async fn throttled_requests(&self) -> Result<f64, BenchError> {
        self.sum_metric("apiserver_request_total", r#"code="429""#).await
    }

    /// Sums the series of the API server's metric `name` whose labels contain `labels`.
    pub async fn sum_metric(&self, name: &str, labels: &str) -> Result<f64, BenchError> {
        Ok(sum_series(&self.get("/metrics").await?, name, labels))
    }

    /// Returns the store's current revision.
    pub async fn revision(&self) -> Result<i64, BenchError> {
        let list = self.api::<ServiceAccount>().list(&ListParams::default()).await?;
        let revision = list.metadata.resource_version.and_then(|version| version.parse().ok());
        revision.ok_or_else(|| BenchError::Other("failed to parse a list's resource version".to_owned()))
    }

    /// Imports and compiles `guest` as `image`. An existing cluster must already have the image.
    pub async fn import(&self, guest: &Path, image: &str) -> Result<(), BenchError> {
        let Some(Installation { binary, data_dir, .. }) = &self.installation else { return Ok(()) };
        command::import(binary, data_dir, guest, image).await
    }

    /// Adds some of the namespace's warning Events to a failure. They explain why Pods do not start.
    pub async fn explained(&self, result: Result<(), BenchError>) -> Result<(), BenchError> {
        let Err(error) = result else { return Ok(()) };
        let warnings = ListParams::default().fields("type=Warning").limit(EXPLAINING_EVENTS);
        let events = self.api::<Event>().list(&warnings).await.map(|list| list.items).unwrap_or_default();
        let describe = |event: Event| {
            [event.involved_object.name, event.reason, event.message].map(Option::unwrap_or_default).join(": ")
        };
        Err(error.with_details("warning Events", &events.into_iter().map(describe).collect::<Vec<_>>()))
    }

    /// Deletes the benchmark namespace and waits for its removal.
    pub async fn delete_namespace(&self) -> Result<(), BenchError> {
        let namespaces = Api::<Namespace>::all(self.client.clone());
        if namespaces.get_opt(NAMESPACE).await?.is_none() {
            return Ok(());
        }

        namespaces.delete(NAMESPACE, &DeleteParams::default()).await?;
        let deleted = await_condition(namespaces, NAMESPACE, |namespace: Option<&Namespace>| namespace.is_none());
        let deleted = async { deleted.await.map(drop).map_err(|error| BenchError::Other(error.to_string())) };
        with_timeout(NAMESPACE_DELETION_TIMEOUT, "namespace deletion", deleted).await
    }
}
