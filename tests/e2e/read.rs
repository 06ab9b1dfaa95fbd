//! The common cases of `kubectl get`, without the CPU time that starting kubectl takes.
//!
//! Each function returns `None` if the arguments need kubectl or the connection failed, and an error if the API server
//! rejected the request.

use std::path::Path;

use kube::{
    Client,
    api::{GetParams, ListParams},
    core::Request,
};
use serde_json::{Value, json};

use crate::watch::{block_on, collection, config, json_pointer};

const TOO_MANY_REQUESTS: u16 = 429;

/// Returns the string, integer or boolean at a JSONPath of `object` (`KIND/NAME`), as kubectl prints it.
///
/// Services are left to kubectl: some tests connect once right after reading the address, and could overtake the proxy.
pub fn field(kubeconfig: &Path, object: &str, path: &str) -> Option<kube::Result<String>> {
    let (kind, name) = object.split_once('/').filter(|(kind, _)| ["pod", "node", "deployment"].contains(kind))?;
    let pointer = json_pointer(path)?;
    let request = Request::new(collection(kind)?).get(name, &GetParams::default()).ok()?;

    let response = send(kubeconfig, async |client| client.request(request).await)?;
    let text = response.map(|object| match object.pointer(&pointer)? {
        Value::String(text) => Some(text.clone()),
        value => (value.is_i64() || value.is_boolean()).then(|| value.to_string()),
    });
    text.transpose()
}

/// Returns the list that `kubectl get -o json ARGUMENTS` prints.
pub fn list(kubeconfig: &Path, arguments: &[&str]) -> Option<kube::Result<Value>> {
    let (kind, url) = match arguments {
        ["nodes"] => ("Node", collection("node")?),
        ["pods"] => ("Pod", collection("pod")?),
        ["pods", "--all-namespaces"] => ("Pod", "/api/v1/pods".to_owned()),
        _ => return None,
    };
    let request = Request::new(url).list(&ListParams::default()).ok()?;

    let response = send(kubeconfig, async |client| client.request(request).await)?;
    Some(response.map(|list| {
        let mut items = list["items"].as_array().cloned().unwrap_or_default();
        for item in &mut items {
            item["apiVersion"] = json!("v1");
            item["kind"] = json!(kind);
            item["metadata"].as_object_mut().expect("an object has metadata").remove("managedFields");
        }
        json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": items})
    }))
}

fn send(kubeconfig: &Path, request: impl AsyncFnOnce(Client) -> kube::Result<Value>) -> Option<kube::Result<Value>> {
    block_on(async {
        let mut config = config(kubeconfig).await?;
        // Retries would hide a 503 or 504.
        config.default_retry = false;

        match request(Client::try_from(config).ok()?).await {
            Ok(value) => Some(Ok(value)),
            Err(kube::Error::Api(status)) if status.code != TOO_MANY_REQUESTS => Some(Err(kube::Error::Api(status))),
            // kubectl itself retries after a 429 or a reset connection.
            Err(_) => None,
        }
    })
}
