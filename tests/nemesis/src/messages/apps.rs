//! The apps that store the messages, and the requests that change them. Each request is repeated until it succeeds, so
//! it can overlap with faults.

use std::fmt;

use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{broker, check::Stored};
use crate::{
    cluster::{Cluster, Server},
    liveness::eventually,
    pods::{READY_TIMEOUT, manifests::REGISTRY, request_any},
};

/// The name of `readings-store.wasm` in the cluster registry.
pub const IMAGE: &str = "readings-store:v1";
/// The apps' Pods may be replaced early, which is a violation in `default`.
pub const NAMESPACE: &str = "messages";
pub const PODS: &str = "/api/v1/namespaces/messages/pods";
pub const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/messages/deployments";

/// Without a unique key, each call of the handler leaves a row.
pub const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS readings (sensor TEXT, value INTEGER)";
pub const REJECT_INSERTS: &str =
    "CREATE TRIGGER IF NOT EXISTS reject BEFORE INSERT ON readings BEGIN SELECT RAISE(ABORT, 'injected failure'); END";
pub const ALLOW_INSERTS: &str = "DROP TRIGGER IF EXISTS reject";

/// A Deployment with its own topic and database.
#[derive(Debug, Clone, Copy)]
pub struct App {
    pub is_shared: bool,
    pub replicas: u64,
}

impl fmt::Display for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", if self.is_shared { "shared" } else { "plain" }, self.replicas)
    }
}

impl App {
    pub const ALL: [Self; 4] = [
        Self { is_shared: false, replicas: 1 },
        Self { is_shared: false, replicas: 3 },
        Self { is_shared: true, replicas: 1 },
        Self { is_shared: true, replicas: 3 },
    ];

    pub fn topic(self) -> String {
        format!("sensors/{self}")
    }

    pub fn manifest(self) -> Value {
        let name = self.to_string();
        let topic = if self.is_shared { format!("$share/store/{}", self.topic()) } else { self.topic() };
        let address = format!("mqtt://{}", broker::socket_address());
        let triggers = json!([{"type": "mqtt", "address": address, "topic": topic, "qos": 1}]);
        json!({
            "metadata": {"name": name},
            "spec": {"replicas": self.replicas, "selector": {"matchLabels": {"app": name}}, "template": {
                "metadata": {
                    "labels": {"app": name},
                    "annotations": {"coracle.dev/sqlite": "cluster", "coracle.dev/triggers": triggers.to_string()},
                },
                "spec": {"containers": [{"name": "store", "image": format!("{REGISTRY}/{IMAGE}")}]},
            }},
        })
    }

    /// Merges `spec` into the Deployment's.
    pub async fn patch(self, cluster: &Cluster, spec: Value) -> Result<(), String> {
        patch(cluster, &self.path(), spec).await
    }

    /// Sets the number of replicas, and waits for the rollout.
    pub async fn roll_out(self, cluster: &Cluster, replicas: u64) -> Result<(), String> {
        let path = self.path();
        let body = json!({"spec": {"replicas": replicas}});
        // Each attempt patches again, because an abandoned request can take effect late.
        let attempt = || async {
            let deployment = request_any(cluster, Method::PATCH, &path, Some(&body)).await?;
            let status = &deployment["status"];
            let counts = ["replicas", "updatedReplicas", "readyReplicas"].map(|key| status[key].as_u64().unwrap_or(0));
            if status["observedGeneration"] == deployment["metadata"]["generation"] && counts == [replicas; 3] {
                Ok(())
            } else {
                Err(format!("{self} does not have {replicas} ready replicas: {status}"))
            }
        };
        eventually(READY_TIMEOUT, attempt).await
    }

    /// Runs an idempotent statement on the app's database, and returns the result as JSON.
    pub async fn sql(self, cluster: &Cluster, statement: &str) -> Result<String, String> {
        let name = self.to_string();
        let arguments = ["sql", name.as_str(), statement, "--namespace", NAMESPACE, "--output", "json"];
        let servers: Vec<Server> = (0..cluster.server_slots()).collect();
        eventually(READY_TIMEOUT, || async { cluster.subcommand(&servers, &arguments).await.map_err(String::from) })
            .await
    }

    pub async fn stored(self, cluster: &Cluster) -> Result<Stored, String> {
        #[derive(Deserialize)]
        struct Output {
            rows: Vec<(u64, u64)>,
        }

        let json = self.sql(cluster, "SELECT value, count(*) FROM readings GROUP BY value").await?;
        let output: Output = serde_json::from_str(&json)
            .map_err(|error| format!("failed to parse the rows of {self}: {error}: {json:.300}"))?;
        Ok(output.rows.into_iter().collect())
    }

    fn path(self) -> String {
        format!("{DEPLOYMENTS}/{self}")
    }
}

/// Cordons or uncordons a node.
pub async fn set_unschedulable(cluster: &Cluster, node: &str, unschedulable: bool) -> Result<(), String> {
    patch(cluster, &format!("/api/v1/nodes/{node}"), json!({"unschedulable": unschedulable})).await
}

async fn patch(cluster: &Cluster, path: &str, spec: Value) -> Result<(), String> {
    let body = json!({"spec": spec});
    eventually(READY_TIMEOUT, || request_any(cluster, Method::PATCH, path, Some(&body))).await?;
    Ok(())
}
