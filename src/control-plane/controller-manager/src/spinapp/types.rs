//! The specs of `core.spinkube.dev/v1alpha1`. Parts that are only copied to the Pod stay JSON.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

type Strings = BTreeMap<String, String>;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AppSpec {
    pub image: String,
    pub executor: String,
    pub service_account_name: String,
    pub replicas: Option<i32>,
    pub enable_autoscaling: bool,
    pub components: Vec<String>,
    pub image_pull_secrets: Vec<Value>,
    pub volumes: Vec<Value>,
    pub volume_mounts: Vec<Value>,
    pub pod_labels: Strings,
    pub pod_annotations: Strings,
    pub deployment_annotations: Strings,
    pub service_annotations: Strings,
    pub invocation_limits: Strings,
    pub resources: Map<String, Value>,
    pub variables: Vec<Variable>,
    /// By `liveness` and `readiness`.
    pub checks: BTreeMap<String, Check>,
    pub runtime_config: RuntimeConfig,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Check {
    pub http_get: Map<String, Value>,
    #[serde(flatten)]
    pub timing: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Variable {
    pub name: String,
    pub value: String,
    pub value_from: Option<Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RuntimeConfig {
    pub load_from_secret: String,
    pub key_value_stores: Vec<Backend>,
    pub sqlite_databases: Vec<Backend>,
    pub llm_compute: Option<Backend>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Backend {
    pub name: String,
    pub r#type: String,
    pub options: Vec<Variable>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExecutorSpec {
    pub create_deployment: bool,
    pub deployment_config: DeploymentConfig,
}

/// `installDefaultCACerts` needs no action, because Wasm Pods trust the node's CAs.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeploymentConfig {
    pub runtime_class_name: Option<String>,
    /// An image of Spin's CLI, which runs the application in a Linux container.
    pub spin_image: Option<String>,
    pub ca_cert_secret: String,
    /// `OTEL_*` variables, in lower case and without that prefix.
    pub otel: Strings,
}
