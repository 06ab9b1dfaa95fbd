//! HTTPS client for admission and conversion webhooks, addressed by URL or Service and verified against `caBundle`.

use std::{sync::Arc, time::Duration};

use apimachinery::json::str_at;
use axum::body::Body;
use base64::Engine;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use net_utils::tls::TrustBundle;
use rustls::{CertificateError, pki_types::ServerName};
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::{
    core::Core,
    endpoints::body::LIMIT,
    metrics::ExcludedTime,
    subresources::{Backend, backend, dial},
};

/// A resolved `clientConfig`.
#[derive(Debug, PartialEq, Eq)]
struct Endpoint {
    /// Server name for TLS verification.
    name: String,
    backend: Backend,
    path: String,
    /// URL for error messages.
    url: String,
}

fn resolve(core: &Core, config: &Value, seconds: u64) -> Result<Endpoint, String> {
    let url = str_at(config, "/url");
    if !url.is_empty() {
        let uri: http::Uri = url.parse().map_err(|error| format!("invalid url {url:?}: {error}"))?;
        let host = uri.host().ok_or_else(|| format!("url {url:?} has no host"))?;
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        return Ok(Endpoint {
            name: host.to_owned(),
            backend: Backend { host: host.to_owned(), port: uri.port_u16().unwrap_or(443), node: None },
            path: path.to_owned(),
            url: url.to_owned(),
        });
    }

    let (namespace, name) = (str_at(config, "/service/namespace"), str_at(config, "/service/name"));
    let port = config.pointer("/service/port").and_then(Value::as_u64).unwrap_or(443);
    let path = match str_at(config, "/service/path") {
        "" => "/",
        explicit => explicit,
    };

    let dns = format!("{name}.{namespace}.svc");
    let url = format!("https://{dns}:{port}{path}");
    let backend = backend(core, namespace, name, &port.to_string()).map_err(|status| {
        let msg = if status.reason == "NotFound" { format!("service {name:?} not found") } else { status.message };
        format!("Post \"{url}?timeout={seconds}s\": {msg}")
    })?;
    Ok(Endpoint { name: dns, backend, path: path.to_owned(), url })
}

/// Parses `caBundle`. An empty one means the host's CAs.
///
/// # Errors
/// Fails if the bundle is not base64-encoded PEM certificates.
pub fn roots(config: &Value) -> Result<Arc<TrustBundle>, String> {
    let bundle = str_at(config, "/caBundle");
    let pem = base64::engine::general_purpose::STANDARD.decode(bundle).map_err(|error| format!("caBundle: {error}"))?;
    TrustBundle::from_pem_or_system(&pem).map_err(|error| format!("unable to load root certificates: {error}"))
}

/// Posts `review` to the webhook described by `config`, a `clientConfig`, with a timeout of `seconds`.
///
/// # Errors
/// Returns connection, TLS, HTTP and JSON errors, formatted like Go's HTTP client.
pub async fn call(core: &Core, config: &Value, seconds: u64, review: &Value) -> Result<Value, String> {
    let _excluded = ExcludedTime::start();
    let endpoint = resolve(core, config, seconds)?;
    let failed = |msg: String| format!("Post \"{}?timeout={seconds}s\": {msg}", endpoint.url);
    let result = tokio::time::timeout(Duration::from_secs(seconds), post(core, &endpoint, config, seconds, review));
    match result.await {
        Ok(result) => result.map_err(failed),
        Err(_) => Err(failed("context deadline exceeded".to_owned())),
    }
}

/// Formats a TLS handshake error, using Go's well-known message for an unknown CA.
fn tls_error(error: &std::io::Error) -> String {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match cause {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "tls: failed to verify certificate: x509: certificate signed by unknown authority".to_owned()
        }
        _ => format!("tls: {error}"),
    }
}

async fn post(core: &Core, endpoint: &Endpoint, config: &Value, seconds: u64, review: &Value) -> Result<Value, String> {
    let tls = TlsConnector::from(Arc::new(roots(config)?.client_config().with_no_client_auth()));
    let Backend { host, port, .. } = &endpoint.backend;
    let tcp = dial(core, &endpoint.backend).await.map_err(|error| format!("dial tcp {host}:{port}: {error}"))?;
    let name = ServerName::try_from(endpoint.name.clone()).map_err(|error| error.to_string())?;
    let stream = tls.connect(name, tcp).await.map_err(|error| tls_error(&error))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "webhook connection failed");
        }
    });

    let separator = if endpoint.path.contains('?') { '&' } else { '?' };
    let request = Request::post(format!("{}{separator}timeout={seconds}s", endpoint.path))
        .header(header::HOST, &endpoint.name)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json")
        .header(header::USER_AGENT, "kube-apiserver-admission")
        .body(Body::from(review.to_string()))
        .map_err(|error| error.to_string())?;
    let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
    let status = response.status();
    let body = Limited::new(response.into_body(), LIMIT).collect().await.map_err(|error| error.to_string())?.to_bytes();
    if !status.is_success() {
        return Err(format!("webhook returned {status}: {}", String::from_utf8_lossy(&body).trim()));
    }
    serde_json::from_slice(&body).map_err(|error| format!("failed to parse response as JSON: {error}"))
}
