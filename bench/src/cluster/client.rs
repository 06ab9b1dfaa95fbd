//! API clients whose requests time out.

use std::{path::Path, time::Duration};

use http::{Method, Request, header::CONTENT_TYPE};
use kube::{
    Client, Config,
    client::Body,
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use serde_json::Value;
use tower::BoxError;

use crate::{deadline::DEADLINE, error::BenchError};

/// Bounds a stalled response body. It exceeds the five minutes after which the server ends a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(330);

/// Reads a kubeconfig file, by default the one that kubectl uses.
pub async fn load_config(path: Option<&Path>) -> Result<Config, BenchError> {
    let invalid = |error: KubeconfigError| BenchError::Kubeconfig(error.to_string());
    let kubeconfig = path.map_or_else(Kubeconfig::read, Kubeconfig::read_from).map_err(invalid)?;
    Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.map_err(invalid)
}

/// Builds a client from a kubeconfig file.
pub async fn connect(kubeconfig: &Path) -> Result<Client, BenchError> {
    client(load_config(Some(kubeconfig)).await?)
}

/// Builds a client that waits at most [`DEADLINE`] for a response.
pub fn client(config: Config) -> Result<Client, BenchError> {
    let mut config = config;
    config.read_timeout = Some(READ_TIMEOUT);
    let inner = Client::try_from(config)?;

    let service = tower::service_fn(move |request: Request<Body>| {
        let (inner, method, uri) = (inner.clone(), request.method().clone(), request.uri().clone());
        async move {
            let timed_out = |_| BenchError::Timeout(format!("the response to {method} {uri}"), DEADLINE.as_secs());
            Ok::<_, BoxError>(tokio::time::timeout(DEADLINE, inner.send(request)).await.map_err(timed_out)??)
        }
    });
    Ok(Client::new(service, "default"))
}

/// Sends JSON, and returns the response without decoding it. A PATCH is a strategic merge patch.
pub async fn send(client: &Client, method: Method, path: &str, body: Option<&Value>) -> Result<String, BenchError> {
    let media_type =
        if method == Method::PATCH { "application/strategic-merge-patch+json" } else { "application/json" };
    let body = body.map(serde_json::to_vec).transpose()?.unwrap_or_default();
    let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, media_type).body(body);
    Ok(client.request_text(request.map_err(kube::Error::HttpError)?).await?)
}
