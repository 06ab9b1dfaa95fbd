//! The common cases of `kubectl wait`, without the 70 ms of CPU time that starting kubectl takes.

use std::path::Path;

use futures::{StreamExt, TryStreamExt};
use kube::{
    Client, Config,
    api::WatchParams,
    config::{KubeConfigOptions, Kubeconfig},
    core::{Request, WatchEvent},
};
use serde_json::Value;

use crate::poll::TIMEOUT;

/// Returns a client for a kubeconfig.
pub async fn connect(kubeconfig: &Path) -> Option<Client> {
    Client::try_from(config(kubeconfig).await?).ok()
}

/// Returns the client configuration for a kubeconfig.
pub async fn config(kubeconfig: &Path) -> Option<Config> {
    let _ = net_utils::tls::crypto_provider().install_default();
    let kubeconfig = Kubeconfig::read_from(kubeconfig).ok()?;
    Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.ok()
}

/// Watches `object` (`KIND/NAME`) until it meets `condition`, a value of `kubectl wait --for`. Returns whether that
/// happened within [`TIMEOUT`], or `None` if the arguments need kubectl or the watch failed.
pub fn wait_for(kubeconfig: &Path, condition: &str, object: &str) -> Option<bool> {
    let condition = Condition::parse(condition)?;
    let (kind, name) = object.split_once('/')?;

    // Without a resource version, the first event is the current state.
    let selector = WatchParams::default().fields(&format!("metadata.name={name}"));
    let request = Request::new(collection(kind)?).watch(&selector, "").ok()?;
    let watch = async {
        let mut events = connect(kubeconfig).await?.request_events::<Value>(request).await.ok()?.boxed();
        loop {
            match events.try_next().await.ok()?? {
                WatchEvent::Added(object) | WatchEvent::Modified(object) if condition.is_met(&object) => {
                    return Some(true);
                }
                WatchEvent::Error(_) => return None,
                _ => {}
            }
        }
    };

    block_on(async { tokio::time::timeout(TIMEOUT, watch).await }).unwrap_or(Some(false))
}

/// Runs a future on this thread, so that its sockets are in this thread's network namespace.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create runtime").block_on(future)
}

/// Returns the URL path of a common kind's objects in the default namespace.
pub fn collection(kind: &str) -> Option<String> {
    match kind {
        "node" => Some("/api/v1/nodes".to_owned()),
        "pod" | "service" | "serviceaccount" => Some(format!("/api/v1/namespaces/default/{kind}s")),
        "deployment" => Some("/apis/apps/v1/namespaces/default/deployments".to_owned()),
        _ => None,
    }
}

/// Converts a JSONPath that consists of field names and indexes to a JSON pointer.
pub fn json_pointer(path: &str) -> Option<String> {
    let is_plain = path.chars().all(|it| it.is_ascii_alphanumeric() || ".[]".contains(it));
    is_plain.then(|| path.replace(['.', '['], "/").replace(']', ""))
}

enum Condition<'a> {
    Exists,
    Status { kind: &'a str, status: &'a str },
    Field { pointer: String, value: &'a str },
}

impl<'a> Condition<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        if text == "create" {
            return Some(Self::Exists);
        }
        if let Some(condition) = text.strip_prefix("condition=") {
            let (kind, status) = condition.split_once('=').unwrap_or((condition, "True"));
            return Some(Self::Status { kind, status });
        }

        let (path, value) = text.strip_prefix("jsonpath={")?.split_once("}=")?;
        Some(Self::Field { pointer: json_pointer(path)?, value })
    }

    fn is_met(&self, object: &Value) -> bool {
        match self {
            Self::Exists => true,
            Self::Status { kind, status } => {
                let equals = |field: &Value, text| field.as_str().is_some_and(|it| it.eq_ignore_ascii_case(text));
                let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
                conditions.any(|condition| {
                    // A condition of an earlier generation does not count.
                    let observed =
                        condition["observedGeneration"].as_u64().or(object["status"]["observedGeneration"].as_u64());
                    let is_current = observed.is_none_or(|it| Some(it) >= object["metadata"]["generation"].as_u64());
                    equals(&condition["type"], kind) && equals(&condition["status"], status) && is_current
                })
            }
            Self::Field { pointer, value } => object
                .pointer(pointer)
                .is_some_and(|field| field.as_str().map_or_else(|| field.to_string(), str::to_owned) == *value),
        }
    }
}
